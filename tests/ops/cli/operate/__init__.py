"""The tests of `status`, and of the commands that manage replicas and nodes.

Begin with `test_status_remedies.py`, which causes each problem and follows its advice. `test_status_truth.py`
checks the verdicts, and `status_output.py` runs `status` against a simulated cluster.
"""
