"""The tests of the administrative operations, and of `ShardAdmin`."""
