"""The Redis commands that the proxy implements, grouped as in the Redis manual.

It may import `client/`, `resp/` and `wire/`.
"""
