"""The tests of logins, permissions, quotas and the audit log.

Begin with `test_access.py`, which uses a real cluster. `call_matrix.py` specifies which caller may make which
RPC, and `audited_replica.py` runs one main port in the test process.
"""
