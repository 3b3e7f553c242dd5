"""Calls on a range of keys, which may span many shards. Their API is in `client/_async/keys.py`.

Begin with `fan_out.py`:

    fan_out.py          cuts a range read into pieces along the shards
    counting.py         counts keys in rounds
    empty_shards.py     lets a scan or a deletion skip a long run of empty shards
    listing.py          lists one level of a key hierarchy

It may import `client/`, `shardctrler/` and `wire/`.
"""
