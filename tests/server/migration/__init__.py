"""The tests of shard migration."""
