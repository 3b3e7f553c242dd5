"""The tests of a group's services, such as admission control, migration, transactions and watches.

Most call one service directly, or run in a simulated cluster (`tests/sim/world.py::in_world`). Begin with
`test_space_rules.py` for the first kind, and with `test_watches.py` for the second.

    one_replica.py          provides a replica without Raft or a network
    sample_frames.py        builds frames of operations
    random_frames.py        builds random frames on both sides of the limits of batching
    four_shards.py          runs a scenario against one scripted group with four shards
    feature_levels.py       makes simulated replicas report the feature levels of other releases
    retained_changes.py     makes a simulated cluster retain changes, and reads them
"""
