"""The tests of the client and the local cluster without the system calls that macOS or Windows lack.

Begin with `test_platforms.py`. `imitation.py` hides those calls.
"""
