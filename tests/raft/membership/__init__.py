"""The tests of membership changes, disks' incarnations and forced recovery.

Begin with `test_membership.py`, and then read `test_incarnations.py` and `test_recover.py`.
"""
