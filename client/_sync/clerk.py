"""`ShardClerk`: the client for blocking programs.

    with ShardClerk(["127.0.0.1:7400"]) as clerk:
        clerk.put("greeting", b"hello")
        assert clerk.get("greeting") == b"hello"

Any number of threads may share a clerk.

The class statement below lists the parts of a clerk. Its paths are those of the handwritten sources in
`client/`, from which the blocking ones are generated. To see how a call works, begin with `put` in
`single_keys.py`.

Each call becomes an operation, which the driver passes to the clerk's core (`core/clerk_core.py`). The core
routes it to the Raft group that has the key, batches it with other operations for that group, and retries it.
`operations.py` explains why writes take effect only once, and in order for each key. docs/client.md explains
errors, timeouts and cancelled calls.

GENERATED from `client/_async/clerk.py` by `scripts/unasync.py`: edit that file, not this one.
"""

from shardkv.client._sync.driver import Driver
from shardkv.client._sync.keys import Keys
from shardkv.client._sync.namespaces import Namespaces
from shardkv.client._sync.queues import Queues
from shardkv.client._sync.single_keys import SingleKeys
from shardkv.client._sync.snapshots import Snapshots
from shardkv.client._sync.transactions import Transactions
from shardkv.client._sync.undo import Undo


# Each part inherits from the parts that it calls, so it must stand before them here.
class ShardClerk(
    Namespaces,  # `namespaces.py`: namespace, a typed view of all the calls below.
    Queues,  # `queues.py`: queue.
    Keys,  # `keys.py`: scan, count, delete_range, multi_get, pop, batch, watch, lock and others.
    Undo,  # `undo.py`: undo.
    Transactions,  # `transactions.py`: atomic, transaction, transact, read_atomic, settle and others.
    Snapshots,  # `snapshots.py`: snapshot.
    SingleKeys,  # `single_keys.py`: get, put, delete, cas, incr and the other calls on one key.
    Driver,  # `driver.py`: the constructor, close, limits. `endpoint.py`: from_url, from_env.
):
    """The blocking client of a shardkv cluster. Any number of threads may share it.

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
ShardClerk.__init__.__qualname__ = "ShardClerk.__init__"
