"""The index of key ranges finds what a search of all ranges finds."""

from random import Random

import pytest

from shardkv.client.core.span_index import SpanIndex

KEYS = [bytes([letter]) for letter in b"abcdefghijkl"]


def draw_span(rng):
    start, end = sorted(rng.sample(KEYS, 2))
    return rng.choice([(start, end), (start, start + b"\0"), (start, b""), (b"", end)])


def overlaps(left, right):
    return (not left[1] or right[0] < left[1]) and (not right[1] or left[0] < right[1])


@pytest.mark.parametrize("seed", range(5))
def test_the_index_agrees_with_a_linear_search(seed):
    rng, index, spans = Random(seed), SpanIndex(), {}
    for item in range(200):
        spans[item] = draw_span(rng)
        index.add(spans[item], item)
        if len(spans) > 4:
            removed = rng.choice(list(spans))
            index.remove(spans.pop(removed), removed)
        wanted = draw_span(rng)
        assert sorted(index.find(wanted)) == [each for each, span in spans.items() if overlaps(span, wanted)]
