"""A throwaway cluster for the tests of applications: real processes on free loopback ports.

    def test_ada(shardkv_clerk):
        shardkv_clerk.put("user/1", "Ada")

Once shardkv is installed with the extra [server], pytest finds the fixtures by itself. `shardkv_cluster` is one
cluster for the whole session, and `shardkv_clerk` and `shardkv_async_clerk` are clerks on it. A test that uses
one of them begins without keys, and `from_env()` finds the cluster while it runs. Without pytest, use
`ThrowawayCluster` as a context manager.

A clerk from an earlier `from_env()`, such as one at module level, still uses the cluster that your shell names.
If that is another cluster, each test that uses the fixtures fails before it can write there.

Keys are not deleted between tests if the cluster has TLS or a group is down. To share data between tests, write
it in a class, module or session fixture that takes `shardkv_cluster`. The data stays while that fixture is
active, but a test that uses `shardkv_clerk` or `shardkv_async_clerk` still begins without keys.

Each test also begins with the same groups, boundaries and owners in the shard map, although the shards' numbers
may differ. A group that has joined during a test leaves again. The map stays as it is if the cluster has TLS or
a group is down, and while such a fixture is active.

During a test, subprocesses find the test cluster too, and the credentials for any other cluster are unset.
`shardkv_async_clerk` works with pytest-asyncio, AnyIO or `asyncio.run`.

If you override `shardkv_cluster`, your fixture decides on keys and logins. The clerk fixtures then delete the
keys only after their test. The pytest option `shardkv_isolate_overrides = true` treats your fixture like the
built-in one. The fixtures never delete keys in a cluster that its object has not started.

By default, a cluster has one controller and one group of one replica, with its data in memory. It starts in
about a second. To test failures, use its methods `kill_leader`, `pause_leader`, `restart_leader` and
`move_shard`. The first three take a group or a key: `kill_leader(key="user/1")`. A leader that a test has
killed is restarted before the next test. A group of one replica is down while its leader is; with `replicas=3`,
it elects another.

If the test process ends without stopping its cluster, even by SIGKILL, the servers are killed and the temporary
directory is deleted. Only a cluster that was started with `up` instead of `with` outlives a normal exit.
"""

from shardkv_ops.testing.cluster import SHARDKV as SHARDKV
from shardkv_ops.testing.cluster import ClusterFailed, ThrowawayCluster

__all__ = ["ClusterFailed", "ThrowawayCluster"]

try:
    from shardkv_ops.testing.plugin import (
        pytest_addoption,
        pytest_configure,
        shardkv_async_clerk,
        shardkv_clerk,
        shardkv_cluster,
    )
except ModuleNotFoundError:  # The context manager works without pytest.
    pass
else:
    __all__ += [
        "pytest_addoption",
        "pytest_configure",
        "shardkv_async_clerk",
        "shardkv_clerk",
        "shardkv_cluster",
    ]
