"""The commands `bench` and `verify`. Their loads are in `shardkv_addons/benchmark/` and `shardkv_addons/verify/`.

It may import `admin/`, `benchmark/`, `cli/shared/`, `client/`, `shardctrler/`, `verify/` and `wire/`.
"""
