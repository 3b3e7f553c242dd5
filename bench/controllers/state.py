"""The state of the controllers of a large cluster with a long history."""

from itertools import pairwise
from random import Random
from typing import Any

from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.shardctrler import planner
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.balance.modes import OFF
from shardkv.shardctrler.balance.state import OperationRecord
from shardkv.shardctrler.codec import change_to_pb
from shardkv.shardctrler.features import LEVEL
from shardkv.shardctrler.machine import ControllerMachine
from shardkv.shardctrler.shard_map import Change
from shardkv.wire.security.auth import Login
from shardkv.wire.security.secrets import Verifier

USERS = 1000
TERM = 100  # This is above the term of the new cluster into which the state is copied.
FIRST_SPLIT_ID = 100  # The state machine uses the lower shard ids for the splits that it applies itself.
REASON = "the shard has 268 MB, which is above the limit, and its group has 131% of its share"


def next_entry(machine: ControllerMachine, **operation: Any) -> Entry:
    """The log entry of an admin request."""
    index = machine.applied.index + 1
    request = pb.AdminRequest(session=bytes(16), seq=index, acked_below=index, issued_ms=1, **operation)
    return Entry(index, TERM, EntryKind.COMMAND, STAMP.pack(index, 0) + request.SerializeToString())


def apply(machine: ControllerMachine, **operation: Any) -> None:
    """Apply an admin request, which must succeed."""
    (encoded,) = machine.apply([next_entry(machine, **operation)])
    reply = pb.AdminReply.FromString(encoded)
    assert not reply.refusal, reply.message


def join_of(gids: range) -> pb.Join:
    """The groups do not run, and nothing in this benchmark calls them."""
    groups = [
        pb.Group(gid=gid, addresses=[f"127.100.100.{100 + n}:{20_000 + gid}" for n in range(3)]) for gid in gids
    ]
    return pb.Join(groups=groups)


def login_of(user: int) -> Login:
    return Login(f"user{user}", f"{user:032}")


def prefix_of(user: int) -> bytes:
    return b"user/%04d" % user


def fill(machine: ControllerMachine, groups: int, shards: int, changes: int) -> None:
    """Split until there are enough shards, and then move them until the history is long enough."""
    apply(machine, initialize=pb.Initialize(shards=1, level=LEVEL, auto=OFF))
    apply(machine, join=join_of(range(1, groups + 1)))
    _add_users(machine)
    config, rng = machine.config, Random(1)
    ids = [1, *range(FIRST_SPLIT_ID, FIRST_SPLIT_ID + shards - 1)]
    for shard, new_shard in pairwise(ids):
        key = b"user/%06d/%08x" % (shard, rng.getrandbits(32))
        _add_change(machine, planner.split(config, shard, key, new_shard))
        # As in a bulk load, all splits are from the last hour.
        record = OperationRecord(machine.clock_ms, config.num, "split", shard, new_shard, reason=REASON)
        machine.auto.operations.append(record)
    while config.num < changes:
        shard, gid = ids[config.num % shards], rng.randint(1, groups)
        if config.by_id[shard].gid != gid:
            _add_change(machine, planner.move(config, shard, gid))


def _add_change(machine: ControllerMachine, change: Change) -> None:
    """This bypasses the log, which would make the set-up several times slower."""
    message = change_to_pb(change)
    message.reason, message.at_ms = REASON, machine.clock_ms
    machine.config.apply(change)
    machine.history.append(message.SerializeToString())


def _add_users(machine: ControllerMachine) -> None:
    """Each user has its own prefix, and so sees another part of the retention rule."""
    for user in range(USERS):
        login = login_of(user)
        request = pb.SetUser(name=login.name, role="read-write", prefixes=[prefix_of(user)], create=True)
        request.verifier = Verifier.of(login.token).encode()
        apply(machine, set_user=request)
    apply(machine, set_user=pb.SetUser(name="admin", role="admin", create=True))
    apply(machine, access_control=pb.SetAccessControl(enabled=True))
    apply(machine, retain=pb.Retention(prefixes=[b"user/"], minutes=1, max_bytes=10**6))
