"""Sizes in messages. "MB" always means a million bytes, and "MiB" means 2^20."""

import pytest

from shardkv.wire.util.text import format_mib, format_size


@pytest.mark.parametrize(
    ("size_bytes", "text"),
    [
        (0, "0 bytes"),
        (1, "1 byte"),
        (999, "999 bytes"),
        (1000, "1.0 kB"),
        (1 << 20, "1.0 MB"),
        (250_000_000, "250.0 MB"),
        (1_500_000_000, "1.5 GB"),
        (2 * 10**12, "2.0 TB"),
        (1 << 64, "18.4 EB"),
    ],
)
def test_a_size_gets_the_largest_unit_that_fits(size_bytes, text):
    assert format_size(size_bytes) == text


def test_a_named_unit_holds_for_small_and_large_sizes():
    assert format_size(0, "MB") == "0.0 MB"
    assert format_size(1 << 30, "MB") == "1,073.7 MB"
    assert format_size(5_400_000, "MB", decimals=0) == "5 MB"
    assert format_mib(1 << 30) == "1,024 MiB"
