"""The constants of a cluster of nodes that the store needs too."""

CONTROLLERS = 0  # The group number of the controllers.
SUPERVISORS = 1 << 63  # A node's supervisor logs in as a member of this group, which no real group can be.
ARCHIVER_SECONDS = 86_400.0  # An archiver that has not caught up in this time counts as gone.
RECOVERY_ADVICE = (
    "the controllers were recovered: run `shardkv admin rebuild-map`, and then `shardkv admin node resume`"
)
