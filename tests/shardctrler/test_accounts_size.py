"""The leader's check of the accounts' size, to the byte. `tests/limits/test_users.py` uses the real limit."""

from types import SimpleNamespace

import pytest

from shardkv.shardctrler import admin_requests
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.wire.security.secrets import Verifier

ADA = User("ada", Role.READ_WRITE, (b"abc",), Verifier.of("token"))
ACCOUNTS = Accounts(version=1, users={"ada": ADA})  # The next version's number takes as many bytes.


@pytest.mark.parametrize(
    ("prefix", "excess_bytes", "is_rejected"),
    [
        pytest.param(b"abcdef", -1, False, id="growing to below the limit"),
        pytest.param(b"abcdef", 0, False, id="growing to the limit"),
        pytest.param(b"abcdef", 1, True, id="growing beyond the limit"),
        pytest.param(b"xyz", 1, False, id="keeping the size above the limit"),
        pytest.param(b"a", 1, False, id="shrinking above the limit"),
    ],
)
def test_only_growth_beyond_the_limit_is_rejected(monkeypatch, prefix, excess_bytes, is_rejected):
    request = pb.SetUser(name="ada", prefixes=[prefix], set_prefixes=True)
    size = len(ACCOUNTS.with_user(request).encode())
    monkeypatch.setattr(admin_requests, "MAX_ACCOUNTS_BYTES", size - excess_bytes)
    requests = admin_requests.AdminRequests(None, SimpleNamespace(accounts=ACCOUNTS), *[None] * 4)
    if is_rejected:
        with pytest.raises(admin_requests.AdminRejection, match=f"the users would have {size:,} bytes"):
            requests._check_accounts_size(lambda accounts: accounts.with_user(request))
    else:
        requests._check_accounts_size(lambda accounts: accounts.with_user(request))
