"""Tests the messages that Raft's exceptions build from their arguments."""

import pytest

from shardkv.raft.errors import NewerFormat, NotLeader, PeerFault


@pytest.mark.parametrize(
    ("error", "arguments", "message"),
    [
        (NotLeader, (), "not the leader"),
        (NotLeader, (2,), "not the leader; try replica 2"),
        (PeerFault, (3, "sent an invalid entry"), "replica 3 sent an invalid entry"),
        (NewerFormat, ("000012.sst", "unknown format"), "000012.sst: unknown format"),
    ],
)
def test_an_error_names_its_replica_or_file_if_it_has_one(error, arguments, message):
    assert str(error(*arguments)) == message
