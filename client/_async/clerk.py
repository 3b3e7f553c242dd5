"""`AsyncShardClerk`: the client for asyncio programs.

    async with AsyncShardClerk(["127.0.0.1:7400"]) as clerk:
        await clerk.put("greeting", b"hello")
        assert await clerk.get("greeting") == b"hello"

Any number of tasks may share a clerk.

The class statement below lists the parts of a clerk. Its paths are those of the handwritten sources in
`client/`, from which the blocking ones are generated. To see how a call works, begin with `put` in
`single_keys.py`.

Each call becomes an operation, which the driver passes to the clerk's core (`core/clerk_core.py`). The core
routes it to the Raft group that has the key, batches it with other operations for that group, and retries it.
`operations.py` explains why writes take effect only once, and in order for each key. docs/client.md explains
errors, timeouts and cancelled calls.
"""

from shardkv.client._async.driver import AsyncDriver
from shardkv.client._async.keys import AsyncKeys
from shardkv.client._async.namespaces import AsyncNamespaces
from shardkv.client._async.queues import AsyncQueues
from shardkv.client._async.single_keys import AsyncSingleKeys
from shardkv.client._async.snapshots import AsyncSnapshots
from shardkv.client._async.transactions import AsyncTransactions
from shardkv.client._async.undo import AsyncUndo


# Each part inherits from the parts that it calls, so it must stand before them here.
class AsyncShardClerk(
    AsyncNamespaces,  # `namespaces.py`: namespace, a typed view of all the calls below.
    AsyncQueues,  # `queues.py`: queue.
    AsyncKeys,  # `keys.py`: scan, count, delete_range, multi_get, pop, batch, watch, lock and others.
    AsyncUndo,  # `undo.py`: undo.
    AsyncTransactions,  # `transactions.py`: atomic, transaction, transact, read_atomic, settle and others.
    AsyncSnapshots,  # `snapshots.py`: snapshot.
    AsyncSingleKeys,  # `single_keys.py`: get, put, delete, cas, incr and the other calls on one key.
    AsyncDriver,  # `driver.py`: the constructor, close, limits. `endpoint.py`: from_url, from_env.
):
    """The client of a shardkv cluster. It binds to each event loop that uses it.

    Keys and values are bytes, or strings that are encoded as UTF-8. Reads return bytes. Operations on one key
    are linearizable, and the clerk's retries never apply a write twice.

    - `controllers`: the addresses of the controller replicas, each as host:port. Pass a list, or one str with
      commas between them.
    - `timeout`: the seconds that a call may take, including retries. Each call can override it. It
      includes DNS lookups. Methods with several steps say what it covers.
    - `limits`: fixed size limits for keys and values. By default, the clerk learns them from the servers.
    - `tls`: the certificates for a cluster that requires TLS. A missing or invalid file raises BadCertificate.
    - `login`: the credentials for a cluster with access control.

    A failed operation raises a ShardKVError. A write whose outcome is still not known at the timeout raises
    OutcomeUnknown.

    Concurrent calls share network messages, so one clerk per process gives the most throughput. A blocking
    clerk with a single caller opens a second connection to a leader, unless its user has a connection quota.
    It closes that connection within 10 seconds of its last use.
    """


# Python's errors about wrong arguments would otherwise name the driver, which programs never see.
AsyncShardClerk.__init__.__qualname__ = "AsyncShardClerk.__init__"
