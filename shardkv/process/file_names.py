"""The names of files in a replica's data directory, importable without the optional `server` dependencies."""

FOUNDING = "founding"  # A node gives the first controllers of a cluster this file.
IDENTITY = "identity.json"
LOG_FILE = "log"  # `shardkv up` redirects a process's output to this file.
NODE_FILE = "node"  # A node has this file beside the directories of its replicas.
