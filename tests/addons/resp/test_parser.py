"""Commands are parsed whole, however the network splits them, and glob patterns match as in Redis."""

import re
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv_addons.resp import parser
from shardkv_addons.resp.commands.keyspace import glob
from shardkv_addons.resp.parser import TOO_LARGE, Parser, ProtocolError, split_line
from tests.helpers.cases import examples

COMMANDS = st.lists(st.lists(st.binary(max_size=40), min_size=1, max_size=5), max_size=8)


def sent(commands):
    return b"".join(
        b"*%d\r\n%b" % (len(command), b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in command))
        for command in commands
    )


def pieces(data, cuts):
    boundaries = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    return [data[start:end] for start, end in pairwise(boundaries)]


@settings(deadline=None, derandomize=True)
@given(COMMANDS, st.lists(st.integers(0, 10_000), max_size=12))
def test_a_command_is_the_same_however_its_bytes_arrive(commands, cuts):
    reader = Parser()
    found = [command for piece in pieces(sent(commands), cuts) for command in reader.feed(piece)]
    assert found == commands


@settings(deadline=None, derandomize=True)
@given(st.binary(max_size=200), st.lists(st.integers(0, 200), max_size=5))
def test_strange_bytes_are_parsed_or_rejected_and_never_break_the_parser(data, cuts):
    reader = Parser()
    try:
        for piece in pieces(data, cuts):
            reader.feed(piece)
    except ProtocolError:
        pass


@pytest.mark.parametrize("step", [1, 7, 1000])
def test_a_command_that_is_too_large_is_skipped_and_the_next_one_is_read(monkeypatch, step):
    monkeypatch.setattr(parser, "MAX_COMMAND_BYTES", 50)
    data = sent([[b"SET", b"key", b"v" * 60, b"EX", b"9"], [b"GET", b"key"]])
    reader = Parser()
    found = [command for at in range(0, len(data), step) for command in reader.feed(data[at : at + step])]
    assert found == [[TOO_LARGE], [b"GET", b"key"]]


@pytest.mark.parametrize(
    ("typed", "words"),
    [
        (b"  GET  a ", [b"GET", b"a"]),
        (rb'SET "two words" "a\x00\n\"b\""', [b"SET", b"two words", b'a\0\n"b"']),
        (b"SET 'it''s'", None),
        (b'SET "open', None),
        (b"", []),
    ],
)
def test_an_inline_command_has_words_and_quotes(typed, words):
    if words is None:
        with pytest.raises(ProtocolError):
            split_line(typed)
    else:
        assert split_line(typed) == words


def matches(pattern, key):
    """A slow matcher that follows the definition."""
    if not pattern:
        return not key
    if pattern[:1] == b"*":
        return any(matches(pattern[1:], key[at:]) for at in range(len(key) + 1))
    if members := re.match(rb"\[(\^?)([a-c]+)\]", pattern):
        fits = key[:1] != b"" and (key[:1] in members[2]) != bool(members[1])
        return fits and matches(pattern[members.end() :], key[1:])
    if pattern[:1] == b"\\":
        pattern = pattern[1:]
    elif pattern[:1] == b"?":
        return bool(key) and matches(pattern[1:], key[1:])
    return key[:1] == pattern[:1] and matches(pattern[1:], key[1:])


@pytest.mark.costly
@settings(deadline=None, derandomize=True, max_examples=examples(500))
@given(
    st.lists(st.sampled_from([b"a", b"b", b"*", b"?", b"[ab]", b"[^a]", b"\\*", b"."]), max_size=7),
    st.lists(st.sampled_from([b"a", b"b", b"c", b"*", b"."]), max_size=7),
)
def test_a_pattern_matches_the_keys_that_its_definition_says(parts, letters):
    pattern, key = b"".join(parts), b"".join(letters)
    literal, fits = glob(pattern)
    assert bool(fits(key)) == matches(pattern, key)
    assert not fits(key) or key.startswith(literal)


def test_a_hostile_pattern_costs_no_more_than_the_key_is_long():
    _, fits = glob(b"*a" * 200 + b"b")
    assert not fits(b"a" * 4096)
