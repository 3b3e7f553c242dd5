"""The tests of `shardkv bench` and its load generator.

Begin with `test_bench_steps.py`, which runs the command with doubles. `test_bench_groups.py` checks the load
and the figures of each group, and `test_bench_cleanup.py` what a run leaves behind.
"""
