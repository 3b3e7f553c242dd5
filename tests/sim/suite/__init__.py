"""The tests of the simulator, and those that run its commands and scenarios with a few seeds.

Most tests that use a simulated cluster are with their subject, as in `tests/cluster/`. Begin with
`test_simulation.py`, which runs the main simulations, and `test_repeatability.py`, which repeats their seeds.
`test_loop.py` checks that simulations are isolated, and `test_checker.py` tests the linearizability checker.

    the simulator         test_dialer, test_layout, test_loop, test_reach, test_repeatability, test_run_soaks,
                          test_seeds, test_twins, test_uplinks
    the history checkers  test_checker, test_serializability
    seeds of a command    test_backups, test_large, test_lock_order, test_read_snapshots, test_tables,
                          test_versions
    clerks under faults   test_direct_takeovers, test_lone_clerks, test_mirrors, test_pops
    clusters of nodes     test_nodes, test_node_*, test_corrupt_logs, test_expired_nodes, test_old_machines,
                          test_unusable_nodes
"""
