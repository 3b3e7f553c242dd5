"""The cluster time: the wall time with which log entries are dated, from `Feature.CLUSTER_TIME` on.

It is a hybrid logical clock, as in CockroachDB. A leader dates an entry with the latest of three times:

- the time of its log's previous entry, so the times of a log never fall;
- the times of other groups that it has seen in transactions and migrations, so an entry is never dated before
  one that it depends on. The entries up to any time therefore form a consistent cut;
- the physical time. Unlike in CockroachDB, that is not the leader's own clock, but the result of a vote.

Only restores, the change log and the base versions use this time. Sessions and TTLs have clocks of their
own (`raft/protocol/clock.py`, `expiry/ttl_clock.py`).

    voted_clock.py   the physical time, which one wrong clock cannot move
    service.py       polls the other clocks, and dates the entries

It may import `raft/`, `server/`, `state/` and `wire/`.
"""
