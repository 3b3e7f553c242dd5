"""Read fences need the permission to read their keys, and count against quotas."""

import pytest

from shardkv.access.authorizer import AccessControl
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts
from shardkv.wire.calls import retry_after
from shardkv.wire.kv.frames import Limits
from shardkv.wire.kv.read_fences import CLOSES, METHOD, Action, FenceRequest
from shardkv.wire.security.auth import Caller, Member
from shardkv.wire.security.secrets import Secrets, Verifier

READER = Caller("test", user="reader", verifier=Verifier.of("token"))


def access_control(**quota):
    verifier = Verifier.of("token").encode()
    user = ctl.SetUser(name="reader", create=True, role="read-only", prefixes=[b"app/"], verifier=verifier)
    admin = ctl.SetUser(name="root", create=True, role="admin", verifier=verifier)
    accounts = Accounts(enabled=False).with_user(user).with_user(admin).with_access_control(True)
    if quota:
        accounts = accounts.with_quota(ctl.Quota(**quota))
    return AccessControl(lambda: accounts, Member("c", 1, 1), Secrets(["s" * 32]), False, Limits())


def request(action, keys, spans=()):
    return FenceRequest(action, bytes(16), keys, spans).pack()


@pytest.mark.parametrize("action", Action)
def test_a_read_only_user_may_fence_only_what_it_may_read(action):
    access = access_control()
    assert access.rejection(READER, METHOD, request(action, [b"app/a"], [(b"app/", b"app0")])) is None
    assert access.rejection(READER, METHOD, request(action, [b"app/a", b"other"]))
    assert access.rejection(READER, METHOD, request(action, [b"app/a"], [(b"app/", b"")]))


@pytest.mark.parametrize("subject", [{"user": "reader"}, {"prefix": b"app/"}])
def test_each_key_of_an_opening_counts_against_a_quota_but_a_close_is_never_delayed(subject):
    access, keys = access_control(operations=1, **subject), [b"app/%d" % number for number in range(100)]
    assert not access.charge_request(READER, METHOD, request(Action.READ, keys))
    assert retry_after(access.charge_request(READER, METHOD, request(Action.OPEN, keys[:1]))) > 50
    assert not any(access.charge_request(READER, METHOD, request(action, keys)) for action in CLOSES)
    assert not access.charge_request(READER, METHOD, b"malformed")
