"""The tests of `shardkv_addons/`. Each folder tests the add-on of the same name."""
