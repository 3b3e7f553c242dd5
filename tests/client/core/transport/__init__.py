"""The tests of the clerk's routing, batching, lanes and retries.

Begin with `test_retry_policies.py`. `test_direct_path.py` has the lone caller, and `lane_world.py` the cluster
for the tests of lanes.
"""
