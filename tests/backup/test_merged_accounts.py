"""The requests and the warnings of a merge of users, for each kind of saved and existing accounts."""

from __future__ import annotations

import asyncio

import pytest

from shardkv.backup.restoring.merge_users import merge_users
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.wire.security.auth import Login
from shardkv.wire.security.secrets import Verifier


def exported(format=1, **accounts):
    encoded = pb.Accounts(**accounts).SerializeToString()
    return pb.ExportedState(format=format, accounts=encoded).SerializeToString()


class Controllers:
    """They export these accounts, and accept every request."""

    def __init__(self, **accounts):
        self.state, self.requests = exported(**accounts), []

    async def export_state(self, who, timeout):
        return self.state

    async def admin(self, request, timeout, awaits_replicas):
        self.requests.append(request)

    def merge(self, saved, who=None):
        return asyncio.run(merge_users(self, saved, who, 10))


@pytest.mark.parametrize("was_on", [False, True])
@pytest.mark.parametrize("is_on", [False, True])
def test_a_merge_warns_only_if_access_control_was_on_and_is_off(was_on, is_on):
    _, warnings = Controllers(enabled=is_on).merge(exported(enabled=was_on))
    assert ("is OFF here" in warnings) == (was_on and not is_on)


def test_the_verifier_of_a_token_is_sealed_and_a_user_without_one_gets_none():
    controllers, verifier = Controllers(), Verifier.of("token").encode()
    saved = exported(users=[{"name": "app", "verifier": verifier}, {"name": "only-certificate"}])
    controllers.merge(saved, Login("root", "secret"))
    with_token, without = [request.set_user.verifier for request in controllers.requests]
    assert with_token and verifier not in with_token and not without


def test_accounts_in_a_newer_format_are_not_merged():
    controllers = Controllers()
    with pytest.raises(ValueError, match="has format 2: use a newer version"):
        controllers.merge(exported(format=2, users=[{"name": "app"}]))
    assert not controllers.requests
