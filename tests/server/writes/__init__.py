"""The tests of the write path: admission, group commit and throttles.

Begin with `test_admission.py`, and then read `test_group_commit.py` and `test_overload.py`.
"""
