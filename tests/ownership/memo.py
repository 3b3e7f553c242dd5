"""Memoization that lasts for one search. A planted fault changes the code, so no result may outlive it."""

from functools import cache

_clearers = []


def memoized(function):
    cached = cache(function)
    on_forget(cached.cache_clear)
    return cached


def on_forget(function):
    _clearers.append(function)
    return function


def table():
    """A dictionary that `forget_all` empties."""
    entries = {}
    on_forget(entries.clear)
    return entries


def forget_all():
    for clear in _clearers:
        clear()
