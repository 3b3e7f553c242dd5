"""The size of one request or reply between processes."""

from contextlib import closing

import pytest

from shardkv.wire.calls import Code, parse_reply
from shardkv.wire.rpc.stream import MAX_PAYLOAD_BYTES
from tests.helpers.runners import run_with
from tests.limits.rows import above, below
from tests.wire.streams import Server, dialled, node, run_scenario

MESSAGE = "One request or reply between processes"
CAUSE = "has 67,108,865 bytes, but a message may have at most 64 MiB"


@below(MESSAGE)
@above(MESSAGE)
@pytest.mark.costly
@run_with(run_scenario)
async def test_a_stream_carries_the_largest_message_and_survives_larger_ones():
    with closing(await Server().open()) as server:  # Its reply has one byte more than the request.
        async with dialled(server.address, node()) as connection:
            replies = [
                parse_reply(await connection.call("kv.read", bytes(MAX_PAYLOAD_BYTES + excess), 30))
                for excess in (-1, 0, 1)
            ]
    assert [code for code, _ in replies] == [Code.OK, Code.BAD_REQUEST, Code.BAD_REQUEST]
    assert replies[1][1].decode().startswith(f"the reply to kv.read {CAUSE}")
    assert replies[2][1].decode().startswith(f"the request of kv.read {CAUSE}")
    assert (len(server.calls), len(server.streams)) == (2, 1)
