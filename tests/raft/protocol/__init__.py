"""The tests of the Raft core, without a driver.

Begin with `test_voting_rules.py`. `bare.py` has a core for tests that play its disk, its clock and all other
replicas, and `roles.py` such cores that are already a follower, a candidate or a leader.
"""
