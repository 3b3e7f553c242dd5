"""The names of a run's keys, and how they get into every shard. Pure.

    user/3/shardkv-verify/5f0c81d2/4/r2.17
    └stem┘                └ run  ┘ │ │  └ the generation of the subject
                              site ┘ └ the owner

A *site* is a range of keys that lies in one shard when it is created. Its stem is chosen to put it there. No
application has keys in it, because the run's name is random.
"""

import re

from shardkv.wire.kv.frames import Limits, after_prefix

MARKER = b"/shardkv-verify/"
NAME_PATTERN = r"[0-9a-f]{8}"
OWNER_BYTES = 32  # This suffices for all that follows the prefix of a site.


def key_pattern(name: str = NAME_PATTERN) -> re.Pattern[bytes]:
    """Return a pattern whose `search` finds the keys of the run with this name, or by default of any run."""
    return re.compile(rb"%s%s/\d+/[a-z\d-]+\.\d+\Z" % (MARKER, name.encode()))


def range_below(prefix: bytes, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
    """Return the bounds of the keys in [start, end) that begin with `prefix`, or None if there are none."""
    low = max(prefix, start)
    high = min(filter(None, (after_prefix(prefix), end)), default=b"")  # An empty end is open.
    return (low, high) if low < high or not high else None


def fits(site_prefix: bytes, start: bytes, end: bytes) -> bool:
    """Whether all keys that begin with `site_prefix` lie in [start, end). An empty `end` is open."""
    return start <= site_prefix and (not end or after_prefix(site_prefix) <= end)


def place_site(start: bytes, end: bytes, name: str, number: int) -> bytes | None:
    """Return the prefix for a new site in [start, end), or None if the range is too narrow for one."""
    # A stem is the start itself, or else a shorter key above it. The shortest is best, because the balancer may
    # split at one of our keys, whose length would then add up.
    stems = [start, *(after_prefix(start[:length]) for length in range(1, len(start) + 1))]
    if end.startswith(start) and (closest := end.rstrip(b"\0")) > start:
        # The end may be so close that only a longer stem fits, as between "a" and "a!".
        stems.append(closest[:-1] + bytes([closest[-1] - 1]))
    tail = b"%s%s/%d/" % (MARKER, name.encode(), number)
    max_stem_bytes = Limits().key_bytes - len(tail) - OWNER_BYTES
    usable = [stem for stem in stems if len(stem) <= max_stem_bytes and fits(stem + tail, start, end)]
    return min(usable, key=len) + tail if usable else None
