"""The commands `bench` and `verify`. Their loads are in `shardkv/benchmark/` and `shardkv/verify/`."""
