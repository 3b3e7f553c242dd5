"""Tests of `shardkv verify`, whose load and rules are in `shardkv_addons/verify/`."""
