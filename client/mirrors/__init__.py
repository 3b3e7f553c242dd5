"""Mirrors: local caches of a key range, which a watch keeps current. Begin with `api.py`.

    api.py          the mapping that `mirror` returns
    feed.py         applies the watch's events to its dict
    holds.py        holds back events until their transactions are whole
    own_writes.py   tracks which of the mirror's own writes are ahead of its watch

It may import `client/`, `shardctrler/` and `wire/`.
"""
