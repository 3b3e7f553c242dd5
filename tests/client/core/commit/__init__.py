"""The tests of two-phase commit and of turns, on the clerk's side.

Begin with `test_coordinator.py`. `scripted_transactions.py` has a real coordinator whose replies come from a
script, and `reserving_leader.py` a fake leader for turns.
"""
