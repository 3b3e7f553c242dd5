"""The tests of scans, counts and listings across shards."""
