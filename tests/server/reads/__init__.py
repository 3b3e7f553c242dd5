"""The tests of the read path: barriers, pages and slices.

Begin with `test_read_dispatch.py`, and then read `test_batched_gets.py` and `test_page_limits.py`.
"""
