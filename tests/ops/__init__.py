"""The tests of `shardkv_ops/`. Each folder tests the package of the same name."""
