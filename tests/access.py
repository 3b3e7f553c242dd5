"""Waits for access control. `admin access enable` returns before the groups have learnt of it."""

from shardkv import Login, PermissionDenied, ShardClerk
from shardkv.testing import ThrowawayCluster
from tests.waiting import until


def until_enforced(cluster: ThrowawayCluster, login: Login) -> None:
    """Wait until a cluster's only group replica limits this user to its prefixes."""

    def is_denied() -> bool:
        try:
            clerk.get("outside every prefix")
        except PermissionDenied:
            return True
        return False

    with ShardClerk(cluster.controllers, login=login) as clerk:
        until(is_denied, seconds=20)
