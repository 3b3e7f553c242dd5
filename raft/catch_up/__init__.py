"""How a replica that is far behind catches up. Begin with `snapshot.py`.

    backlog.py      keeps compacted entries in files, from which a follower gets what it has missed
    snapshot.py     sends the whole state instead, if those entries are gone too
    retention.py    keeps entries for readers outside the group, such as the archiver

It may import `raft/` and `wire/`.
"""
