"""The tests of the transactions' API and buffer.

Begin with `test_transaction_bodies.py`, and then read `test_transaction_buffer.py` and
`test_transaction_lifecycle.py`.
"""
