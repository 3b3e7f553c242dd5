"""Grants over real connections, for a user with key prefixes."""

from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import pytest

from shardkv import Login, ShardClerk
from shardkv.testing import ThrowawayCluster

pytestmark = pytest.mark.processes


def test_a_user_with_many_prefixes_gets_a_grant_for_a_wide_transaction():
    prefixes = [f"tenant/{number:02}/" for number in range(64)]
    keys = [f"{prefix}{number}" for prefix in prefixes for number in range(5)]
    with ThrowawayCluster() as cluster, ThreadPoolExecutor(4) as threads:
        cluster.run("admin", "user", "add", "root", "--role", "admin")
        limits = [f"--prefix={prefix}" for prefix in prefixes]
        login = Login(
            "app", cluster.run("admin", "user", "add", "app", "--role", "read-write", *limits).strip()
        )
        cluster.run("admin", "access", "enable")
        connect = partial(ShardClerk, cluster.controllers, login=login)
        with connect() as clerk, connect() as other:
            other.get(keys[0])

            @clerk.transactional()
            def audit(tx, victims):
                tx.multi_get(keys)
                write = threads.submit(other.put, victims.pop(), "changed")
                tx[keys[0]] = "audited"
                return not wait([write], timeout=0.2).done

            assert audit(keys[100:]), "its guard has held back the write"
