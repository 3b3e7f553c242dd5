"""Changes of a group's members. Begin with `reconfigure.py`. The rules are in `protocol/membership.py`.

    reconfigure.py      adds and removes members, through learners and joint consensus
    incarnations.py     detects a member that has lost its disk
    older_copies.py     detects a member that runs on an older copy of its disk
    recover.py          revives a group that has lost its quorum

It may import `raft/` and `wire/`.
"""
