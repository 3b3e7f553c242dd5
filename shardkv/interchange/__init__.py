"""Import and export: the file formats and sources of `shardkv load` and `shardkv dump`."""
