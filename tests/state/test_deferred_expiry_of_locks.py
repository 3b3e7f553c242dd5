"""A lock that expires while a transaction reads it is deferred, like any other key with a TTL."""

import pytest

from shardkv.state import commands
from shardkv.state.expiry import GRACE_MS
from shardkv.wire.kv.frames import HOLD, RELEASE, RENEW
from shardkv.wire.kv.transactions import Body
from shardkv.wire.kv.ttl import pack_hold, pack_release, pack_renew
from tests.state.expiring_group import TimedGroup, commit, votes_yes
from tests.state.one_machine import LOST, learn


@pytest.mark.parametrize("ending", ["expires", "is renewed", "is released", "rests"])
def test_back_to_back_transactions_do_not_keep_a_lock_alive(ending: str) -> None:
    group, reads_lock = TimedGroup(), Body(((b"a", b"me"),))
    group.write(HOLD, b"a", pack_hold(2000, 0, b"me"))
    (fence,) = group.machine.expiry.fencing_tokens([b"a"])
    assert votes_yes(group, 1, reads_lock)
    assert [group.tick(1000) for _ in range(4)] == [[b"a"]] * 4
    commit(group, 1)
    assert not votes_yes(group, 3, reads_lock), "the lock would be blocked again at the next tick"
    if ending == "is renewed":
        group.write(RENEW, b"a", pack_renew(fence, 2000))
        assert votes_yes(group, 5, reads_lock)
        commit(group, 5)
        assert [group.tick(1000) for _ in range(2)] == [[b"a"]] * 2
    elif ending == "is released":
        group.write(RELEASE, b"a", pack_release(fence))
        assert group.expiry_items() == []
    elif ending == "rests":  # The holder could not renew the lock while its shard was closed.
        group.do(learn(LOST))
        group.do(commands.freeze(1, 2))
        group.do(commands.thaw(1, 2, 1))
        assert [group.tick(1000) for _ in range(GRACE_MS // 1000)] == [[b"a"]] * (GRACE_MS // 1000)
    assert group.tick(1000) == group.expiry_items() == []
