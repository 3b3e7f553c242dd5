"""The load generator of `shardkv bench`.

Begin with `workload.py`, which chooses the keys and the operations.

    driver.py, threads.py               the callers of one process, in a closed or an open loop
    workers.py                          the processes of a run
    results.py, work.py, plot.py        the figures of a run, and its chart
    idle_groups.py                      the warnings of an uneven load
    comparison.py, comparison_plot.py   saved runs side by side
    leftovers.py                        the cleanup after a kept or killed run
"""
