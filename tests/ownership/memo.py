"""Memoization that lasts for one search. A planted fault changes the code, so no result may outlive it."""

from functools import cache

_clearers = []


def memoized(function):
    cached = cache(function)
    _clearers.append(cached.cache_clear)
    return cached


def table():
    """A dictionary that `forget_all` empties."""
    entries = {}
    _clearers.append(entries.clear)
    return entries


def forget_all():
    for clear in _clearers:
        clear()
