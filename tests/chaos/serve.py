"""The `shardkv` entry point for the processes of a chaos run, which compacts Raft logs after little growth.

So a replica that was down, or whose table file was corrupted, needs a snapshot from its peers, as under a heavy
write load.
"""

from shardkv.raft.replica import ReplicaOptions
from shardkv_ops.cli.main import main

COMPACT_BYTES, SEGMENT_BYTES = 128 << 10, 64 << 10


def shorten_logs() -> None:
    """Change the default options of all replicas in this process."""
    node, _, _, *others = ReplicaOptions.__init__.__defaults__ or ()
    ReplicaOptions.__init__.__defaults__ = (node, COMPACT_BYTES, SEGMENT_BYTES, *others)


if __name__ == "__main__":
    shorten_logs()
    main()
