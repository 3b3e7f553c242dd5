"""The load generator of `shardkv bench`."""
