"""Tests on both sides of each row of `docs/limits.md`. Begin with `rows.py`, whose decorators name a test's row.

Just below a limit, a call must work in its least favourable shape. Just above it, the call must be refused
quickly, and change nothing.
"""
