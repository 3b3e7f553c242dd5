"""The slow tests for which `.ci/run` has no time. `make test-release` runs them.

Most are further cases of a test whose other cases stay in the slow tier. The rest check our tools, and not the
product. Each pattern matches the beginning of a test's id, without "tests/".
"""

import re

PATTERNS = (
    # The data of the releases between the oldest one and the latest ones.
    r"compat/test_stored.py::\w+\[(5ca526b|4a9a316e|c269794b|cb076a02|cf24db20|f1bc35a4|3329b5ff|b30707a8)\]",
    r"compat/test_stored.py::\w+\[(b8cb57b1|70cce959|2b66a464|e72f703f|106e0a49)\]",
    r"compat/test_killed.py::test_the_move\w+\[0\.(3|9|11|14)\]",
    # Further variants of a procedure with real processes.
    r"majority/test_table.py::test_every_call_works_in_time\[(local-frozen|tls-narrow|tls-frozen|tls-expired)\]",
    r"majority/test_table.py::test_every_call_works_in_time\[(tls-no_controllers|local-dead)\]",
    r"ops/planning/test_node_links.py::test_can_stop_waits_for_the_link_between_two_followers\[5",
    r"ops/node/test_failures.py::test_the_commands_that_status_prints_repair_the_cluster\[machines return\]",
    r"cluster/test_large_entries.py::",
    r"ops/node/test_broken_links.py",
    r"ops/node/test_dead_machine.py::test_backups_moves_and_drains_end_without_a_dead_node",
    r"ops/node/test_corrupt_majority.py::",
    r"ops/node/test_guide.py::test_a_grpc_client_outlives_the_first_machines",
    r"ops/node/test_lost_majority.py::test_a_schedule_with_keep_1_holds_the_backup",
    r"addons/celery/test_against_redis.py::test_no_task_fares_worse_than_on_redis\[(deploy|worker_is_paused)",
    # Further seeds and loads.
    r"server/test_full_disk_walk.py::test_a_seed",
    r"majority/test_table.py::test_every_call_works_in_time\[nodes-narrow\]",
    r"majority/liveness/test_liveness.py::test_a_seed\[[3-7]\]",
    r"ops/observe/test_check.py::test_replicas_agree_while_shards_move\w+\[[1-3]\]",
    r"cluster/test_sharded_kv.py::test_concurrent_clients_through_every_change\[2\]",
    r"addons/backup/test_map_changes.py::test_backups_are_exact_while_the_map_keeps_changing\[[23]\]",
    r"server/migration/test_moves_under_load.py::test_a_move_ends_with_a_short_freeze\w+\[(markers|small|sorted|transac)",
    r"majority/liveness/test_liveness.py::test_the_rows_hold_for_longer_than_the_timers\[default",
    r"server/writes/test_slow_syncs.py::test_a_sudden_overload_of_a_slow_group\w+\[0\.5-3-10",
    r"server/migration/test_moves_under_load.py::test_every_acknowledged_write_arrives_although_leaders_change\[[12]\]",
    r"shardctrler/test_lost_map.py::test_the_map_is_rebuilt_from_the_groups\[[3-5]\]",
    r"sim/suite/test_backups.py::test_restores_match_the_model\[[2-5]\]",
    r"sim/suite/test_old_machines.py::test_random_histories_with_old_machines_lose_no_write\[[12]\]",
    r"addons/backup/test_restore_layout.py::test_a_restore_that_is_killed_at_any\w+\[(True-[135]|False-[024])\]",
    r"addons/verify/test_runs.py::test_the_faults_of_the_main_soak_raise_no_alarm\[[13]\]",
    r"shardctrler/test_balance_faults.py::test_a_hot_range_walks_for_hours_amid_all_faults\[1-10\]",
    r"majority/liveness/test_liveness.py::test_full_groups_serve_reads_for_longer_than_the_default_timers",
    # The largest scopes of the search over moves and recoveries.
    r"ownership/test_scopes.py::\w+\[(all-faults|silent-groups|two-shards|hasty-rebuilds|lost-map)\]",
    # The limits that take many megabytes or operations to reach, and further shapes of the others.
    r"limits/test_keys_and_values.py::\w+\[(long_keys|highest|frozen)",
    r"limits/test_real_processes.py::\w+\[(highest|1024|4096|20000)",
    r"limits/test_batches.py::test_a_(clerk_completes|full_page|small_|full_grpc|larger_batch\w+\[200001)",
    r"limits/test_coordination.py::(test_all_1000_slots|\w+\[raised)",
    r"limits/test_proxies.py::test_(a_transaction_depends|watched_keys_count)",
    r"limits/test_ttls.py::test_ttls_of_ten_years\w+\[connect",
    r"limits/test_users.py::test_(the_last_of|the_users_must_fit|a_user_works)",
    # Checks of the simulations, the benchmarks and the mutation tool.
    r"ownership/test_planted_faults.py::test_a_planted_fault_shows_only_with_the_bound\w+\[a_source_acts",
    r"mutants/test_liveness.py::test_the_\w+_is_found",
    r"mutants/test_mutants.py::test_the_mutant_is_found",
    r"mutants/test_(leases|queues|versions).py::test_the_violation_is_found",
    r"state/test_transaction_parts.py::test_a_random_walk_finds_the_mutant",
    r"sim/suite/test_(reach.py::|twins.py::test_a_soak_counts)",
    r"sim/suite/test_rare_paths.py::test_a_few_seeds_strike",
    r"sim/suite/test_versions.py::test_a_few_seeds_have_every_kind_of_event",
    r"manual/test_tour.py::test_the_simulator_finds_the_planted_bug_and_passes_without_it\[4",
    r"bench/test_bench_commands.py::test_a_migration_benchmark_runs_all_of_its_steps",
    r"harness/test_mutate.py::test_a_run_reports_the_survivors_and_the_unreached_lines_of_a_change",
)
RELEASE_TEST = re.compile(f"tests/({'|'.join(PATTERNS)})")
