"""The controllers' feature levels, which `upgrades/feature_levels.py` raises.

They are stored in the log, so none of them may change. Commands read them without the packages of a server.
"""

HISTORY_LEVEL = 1  # Each change of the map records its time and its user.
DRAIN_LEVEL = 2  # The balancer's state records which moves took shards off a slow group.
REBUILD_LEVEL = 3  # The map can be rebuilt from the groups.
LOSS_LEVEL = 4  # A group that has lost all of its disks can leave, and its shards begin empty elsewhere.
MOVE_RATE_LEVEL = 5  # The rate of migrations can be limited.
NODES_LEVEL = 6  # The state lists the machines that run `shardkv node`, if `shardkv init` made the cluster.
POLICY_LEVEL = 7  # The state has revoked certificates, and the prefixes of `shardkv admin retain`.
PLACEMENT_LEVEL = 8  # The leader can choose which shards move, and moves past a lost group can be cancelled.
WALL_DATES_LEVEL = 8  # Changes can be dated by the leader's wall clock (`dates.py`).
REASSIGNMENT_LEVEL = 9  # Keys on which the groups disagree can get a new owner without a migration.
RELOCATION_LEVEL = 10  # The addresses of a group can change after it has left.
DISABLED_USERS_LEVEL = 11  # A restore can add disabled users, and enable access control in the same step.
WITHDRAWALS_LEVEL = 11  # Removed users and withdrawn secrets do not count towards the limit of revocations.
# This level records that the cluster has risen, so that new groups begin at their level 15.
RISEN_GROUPS_LEVEL = 12
PROTECTION_LEVEL = 12  # A boundary that exists already can be protected from automatic merges.
MIN_LEVEL = WITHDRAWALS_LEVEL  # The highest level of the previous release. A leader below it rises by itself.
LEVEL = RISEN_GROUPS_LEVEL  # The highest level that this release supports.
NEWEST_FEATURES: tuple[str, ...] = ()  # What that level adds, for `shardkv status`.
