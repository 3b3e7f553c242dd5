"""The commands `bench` and `verify`. Their loads are in `shardkv/benchmark/` and `shardkv/verify/`.

It may import `admin/`, `benchmark/`, `cli/shared/`, `client/`, `shardctrler/`, `verify/` and `wire/`.
"""
