"""The tests of Raft: the core, the replica that drives it, the WAL and the transport.

Most drive a bare core step by step, or run one replica or a whole group in virtual time. Some, such as
`test_wal.py`, use real files. Begin with `test_elections.py`, which has the scenarios of MIT 6.824 lab 2A.

    envelopes.py              memberships and messages that carry incarnations
    scripted_replica.py       one production replica in virtual time, whose peers the test plays
    tests/sim/raft/group.py   `in_world`, which runs a test in a simulated group
"""
