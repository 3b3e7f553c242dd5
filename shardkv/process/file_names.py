"""The names of files in a replica's data directory, importable without the optional `server` dependencies."""

from shardkv.shardctrler.nodes.options import REINSTATED as REINSTATED

ABANDONED = "abandoned"  # A node does not start a replica whose directory has this file.
FOUNDING = "founding"  # A node gives the first controllers of a cluster this file.
IDENTITY = "identity.json"
LOG_FILE = "log"  # `shardkv up` redirects a process's output to this file.
NODE_FILE = "node"  # A node has this file beside the directories of its replicas.
RECOVERED_MEMBERS = "recovered-members"
