"""The tests of the commands that read or change the shard map."""
