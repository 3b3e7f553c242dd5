"""The tests of clerks in a Python process: threads, signals, forks and the exit.

Begin with `test_forks.py`. `interrupter.py` raises an exception at each line of the calls in
`interrupted_calls.py`.
"""
