"""The tests of what a group reports about its shards and its load."""
