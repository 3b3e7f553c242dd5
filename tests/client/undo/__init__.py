"""The tests of `undo`, and of the history that it reads.

Begin with `test_undo.py`. The other files with that prefix each take one subject, and share `undoing.py`.
The files `test_change_history_*.py` test the listing, and `test_naive_times.py` the times that both accept.
"""
