"""How `init` tells its own founding from that of another run."""

from random import Random
from unittest.mock import Mock

import pytest

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv_ops.admin.members.founding import FoundingRequest, FoundingRun
from shardkv_ops.node.founding import NodeUnreachable
from tests.doubles import admin_session
from tests.sim import loop


@pytest.mark.parametrize(
    ("has_begun", "stored", "is_own"),
    [(False, b"theirs", False), (True, b"theirs", False), (True, b"ours", True)],
)
def test_only_a_run_that_has_begun_a_founding_makes_a_token_and_recognizes_it(
    monkeypatch, has_begun, stored, is_own
):
    """The first attempt loses a node. The second one finds a founding with the verifier `stored`."""
    founding, waits = pb.Founding(verifier=stored), []
    request = FoundingRequest(
        cluster="c",
        admin="root",
        make_verifier=Mock(return_value=b"ours"),
        replace_after_seconds=60,
        on_exposed=lambda: None,
    )

    async def attempt(dialer, addresses, make_verifier, **_):
        if waits:
            return founding, False
        if has_begun:
            make_verifier()
        raise NodeUnreachable("a:1 does not reply")

    async def found():
        return await FoundingRun(admin_session(), timeout=10).found(request, Random(1), waits.append)

    monkeypatch.setattr("shardkv_ops.admin.members.founding.found_cluster", attempt)
    assert loop.run(found(), 100) == (founding, is_own)
    assert request.make_verifier.call_count == (1 if has_begun else 0)
