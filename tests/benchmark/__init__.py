"""The tests of `shardkv bench` and its load generator."""
