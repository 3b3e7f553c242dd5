"""Tests on both sides of each row of `docs/guide/limits.md`. Begin with `test_ttls.py`.

Just below a limit, a call must work in its least favourable shape. Just above it, the call must be refused
quickly, and change nothing. `test_rows.py` fails if a row lacks a test on either side.

    rows.py            the decorators that name a test's row
    cluster.py         a simulated cluster with retention, a watch and moves, and the check of a refusal
    front_ends.py      callers of gRPC, HTTP and Redis that never retry
    largest_calls.py   every kind of call on the longest key and the largest value
"""
