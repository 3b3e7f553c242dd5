"""The steps of `up` and `down`: they plan a cluster of `shardkv/local/`, start it, and join its groups."""
