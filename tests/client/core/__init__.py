"""The tests of the clerk's core: sessions, the order of writes and deadlines.

Begin with `test_frames_that_get_lost.py`, and then read `test_order_of_writes.py` and
`test_in_doubt_writes.py`.
"""
