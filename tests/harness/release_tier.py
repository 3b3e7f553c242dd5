"""The slow tests for which `.ci/run` has no time. `make test-release` runs them.

Most are further cases of a test whose other cases stay in the slow tier. The rest are long runs of rare
procedures, or check our tools. Each pattern matches the beginning of a test's id, without "tests/".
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
    r"majority/test_table.py::test_every_call_works_in_time\[local-no_controllers\]",
    r"compat/test_node_upgrade.py::test_a_(running_node_survives|cluster_below_the_minimum_level)",
    r"package/test_fixtures.py::test_each_test_of_an_application_is_isolated\[(0\.4|map|overriding)\]",
    # Long runs of rare procedures.
    r"neighbours/test_dead_group.py::test_no_healthy_call_fails_while_a_group_is_dead_for_a_minute",
    r"ops/node/test_renewal.py::test_no_client_fails_or_restarts_during_a_renewal",
    r"ops/node/test_renumbering.py::test_three_machines_move_to_another_network",
    r"ops/node/test_real_machines.py::test_a_cluster_outlives_its_ip_addresses",
    r"addons/backup/test_large_cluster_life.py::test_a_cluster_that_outgrows_three_disks",
    r"package/test_without_addons.py::test_the_readme_runs_without_the_addons",
    # Further seeds and loads.
    r"server/test_full_disk_walk.py::test_a_seed",
    r"majority/test_table.py::test_every_call_works_in_time\[(nodes-narrow|nodes-slow_dns|for_clerks-narrow)",
    r"majority/liveness/test_liveness.py::test_a_seed\[[3-7]\]",
    r"ops/observe/test_check.py::test_replicas_agree_while_shards_move\w+\[[1-3]\]",
    r"cluster/test_sharded_kv.py::test_concurrent_clients_through_every_change\[2\]",
    r"addons/backup/test_map_changes.py::test_backups_are_exact_while_the_map_keeps_changing\[[23]\]",
    r"server/migration/test_moves_under_load.py::test_a_move_ends_with_a_short_freeze\w+\[(markers|small|sorted|transac)",
    r"majority/liveness/test_liveness.py::test_the_rows_hold_for_longer_than_the_timers\[default",
    r"majority/liveness/test_liveness.py::test_the_rows_hold\w+\[short-(full_disks|hung_replicas|minorities)",
    r"server/writes/test_slow_syncs.py::test_a_sudden_overload_of_a_slow_group\w+\[0\.5-3-10",
    r"server/migration/test_moves_under_load.py::test_every_acknowledged_write_arrives_although_leaders_change\[[12]\]",
    r"shardctrler/test_lost_map.py::test_the_map_is_rebuilt_from_the_groups\[[3-5]\]",
    r"sim/suite/test_backups.py::test_restores_match_the_model\[[1-5]\]",
    r"sim/suite/test_old_machines.py::test_random_histories_with_old_machines_lose_no_write\[[12]\]",
    r"addons/backup/test_restore_layout.py::test_a_restore_that_is_killed_at_any\w+\[(True-[1-5]|False-[02-5])\]",
    r"addons/verify/test_runs.py::test_the_faults_of_the_main_soak_raise_no_alarm\[[13]\]",
    r"shardctrler/test_balance_faults.py::test_a_hot_range_walks_for_hours_amid_all_faults\[1-10\]",
    r"majority/liveness/test_liveness.py::test_full_groups_serve_reads_for_longer_than_the_default_timers",
    r"client/core/runtime/test_interruptions.py::test_each_call_survives\w+\[(transactional|namespace)\]",
    r"client/core/transport/test_lanes.py::test_transactions_into_a_moving_shard\w+\[z/",
    r"aging/test_census.py::test_nothing_grows_beyond_its_bound\[(groups|hourly job|replicas|nodes)\]",
    # The largest scopes of the search over moves and recoveries.
    r"ownership/test_scopes.py::\w+\[(all-faults|silent-groups|two-shards|hasty-rebuilds|lost-map)\]",
    r"ownership/test_scopes.py::\w+\[(two-disasters|delayed-repairs|recovered-round-trip|lost-groups)\]",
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
    r"manual/test_tour.py::test_the_simulator_finds_the_planted_bug_and_passes_without_it\[[468]",
    r"sim/suite/test_nodes.py::test_a_planted_violation_is_caught",
    r"sim/suite/test_repeatability.py::test_a_seed_of_every_soak_repeats",
    r"bench/test_bench_wide.py::test_every_job_runs_through_each_of_its_interfaces",
    r"bench/test_bench_patterns.py::test_(a_revision_runs_its_own_code|every_pattern_completes)",
    r"package/test_bench_growth_example.py::test_each_run_compares_the_cluster",
    r"bench/test_bench_commands.py::test_a_migration_benchmark_runs_all_of_its_steps",
    r"harness/test_mutate.py::test_a_run_reports_the_survivors_and_the_unreached_lines_of_a_change",
)
RELEASE_TEST = re.compile(f"tests/({'|'.join(PATTERNS)})")
