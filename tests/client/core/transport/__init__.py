"""The tests of the clerk's routing, batching, lanes and retries.

Begin with `tests/client/test_clerk.py`, which tests the path of a put or a get as a whole. Here,
`test_direct_path.py` and `test_direct_batches.py` have the lone caller, `test_replica_choice.py` the routing
within a group, and `lane_world.py` the cluster for the tests of lanes.
"""
