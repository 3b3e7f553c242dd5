"""The text of addresses: which hosts are valid, and how both ends of a connection name it."""

import sys
from types import SimpleNamespace

import pytest

from shardkv.wire.rpc.handshake import Channel
from shardkv.wire.util.address import split_address


def test_no_host_has_white_space_or_a_separator():
    """Replicas of all releases must agree on this, because they validate log entries with it."""
    for character in [*filter(str.isspace, map(chr, range(sys.maxunicode + 1))), *"/@,[]"]:
        with pytest.raises(ValueError, match="is not host:port"):
            split_address(f"a{character}b:1")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        (("10.0.0.1", 7), "10.0.0.1:7"),
        (("::ffff:10.0.0.1", 7, 0, 0), "10.0.0.1:7"),
        (("fe80::1%eth0", 7, 0, 2), "fe80::1:7"),
        (None, "?"),
    ],
)
def test_both_ends_name_a_connection_alike_whatever_their_kinds_of_socket(name, text):
    transport = SimpleNamespace(get_extra_info={"peername": name, "sockname": name}.get)
    assert Channel.of(transport) == Channel(peer=text, own=text)
