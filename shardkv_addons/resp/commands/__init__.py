"""The Redis commands that the proxy implements, grouped as in the Redis manual.

A new command needs a row in `COMMANDS` of `resp/dispatch.py`, and a place in `READS` if it only reads.

It may import `resp/`.
"""
