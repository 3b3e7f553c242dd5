"""Where `shardkv verify` puts its keys."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv.shardctrler.shard_map import inside
from shardkv_addons.verify.placement import key_pattern, place_site, range_below

NAME = "0123abcd"
TAIL = b"/shardkv-verify/0123abcd/7/"
BOUNDARY = st.lists(st.sampled_from(b"\0\1!/0a\xfe\xff"), max_size=4).map(bytes)


@pytest.mark.parametrize(
    ("start", "end", "stem"),
    [
        (b"", b"", b""),
        (b"user/3", b"user/6", b"user/3"),
        (b"user/3", b"user/30", b"user/3"),
        (b"user/3", b"user/3/a", b"user/3/`"),
        (b"a", b"a\0\1", b"a\0\0"),
        (b"a" * 4096, b"c", b"b"),
        (b"\xff", b"", b"\xff"),
        (b"a", b"a\0\0", None),
        (b"a" * 4090, b"a" * 4089 + b"b", None),
    ],
)
def test_a_site_has_the_shortest_stem_that_fits(start, end, stem):
    assert place_site(start, end, NAME, 7) == (None if stem is None else stem + TAIL)


@given(BOUNDARY, BOUNDARY, BOUNDARY)
def test_every_shard_with_room_below_the_prefix_gets_a_site_there(one, other, prefix):
    start, end = (min(one, other), max(one, other)) if one != other else (one, b"")
    bounds = range_below(prefix, start, end)
    if bounds is None:
        assert not inside(prefix, start, end) and not start.startswith(prefix)
    elif (site := place_site(*bounds, NAME, 7)) is None:
        assert bounds[1].rstrip(b"\0") == bounds[0].rstrip(b"\0"), "the range has only a few keys"
    else:
        assert site.startswith(prefix) and inside(site, start, end) and inside(site + b"\xff" * 32, start, end)


def test_only_the_keys_of_a_run_match_its_pattern():
    for key in TAIL + b"r0.1", b"user/3" + TAIL + b"b7-1.25":
        assert key_pattern(NAME).search(key) and key_pattern().search(key)
        assert not key_pattern("ffffffff").search(key)
    for key in TAIL, TAIL + b"r0.1/more", TAIL + b"r0.1\n", b"0123abcd/7/r0.1":
        assert not key_pattern().search(key)
