"""Raft without shards: bare cores, and one group with the production node and WAL."""
