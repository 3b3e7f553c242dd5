"""The tests of two-phase commit and of grants, on the clerk's side.

Begin with `test_coordinator.py`. `scripted_transactions.py` has a real coordinator whose replies come from a
script, and `granting_leader.py` a fake leader for grants.
"""
