"""The top-level commands by task, as `shardkv --help` lists them without importing any."""

from typing import NamedTuple


class Entry(NamedTuple):
    location: str  # This is "module:attribute".
    summary: str  # The first sentence of the command's help. A test compares the two.


KEYS = "shardkv_ops.cli.data.keys"
SECTIONS = {
    "Read and write keys": {
        "get": Entry(f"{KEYS}:get", "Print the value of KEY."),
        "put": Entry(f"{KEYS}:put", "Set KEY to VALUE."),
        "put-if-absent": Entry(f"{KEYS}:put_if_absent", "Set KEY to VALUE if KEY is absent."),
        "cas": Entry(f"{KEYS}:cas", "Set KEY to NEW if its value is OLD."),
        "append": Entry(f"{KEYS}:append", "Append VALUE to the value of KEY."),
        "incr": Entry(f"{KEYS}:incr", "Add BY to the integer in KEY."),
        "delete": Entry(f"{KEYS}:delete", "Delete KEY."),
        "expire": Entry(f"{KEYS}:expire", "Let KEY expire TTL seconds from now."),
        "ttl": Entry(f"{KEYS}:ttl", "Print the remaining TTL of KEY in seconds (a lower bound)."),
        "tx": Entry(
            "shardkv_ops.cli.data.transactions:tx", "Run the transaction in SCRIPT: all of its writes, or none."
        ),
    },
    "Work with ranges of keys": {
        "ls": Entry(f"{KEYS}:ls", "List one level of the key hierarchy below PREFIX."),
        "scan": Entry(f"{KEYS}:scan", "Print the pairs with START <= key < END, in key order."),
        "count": Entry(f"{KEYS}:count", "Count the keys with START <= key < END."),
        "delete-range": Entry(f"{KEYS}:delete_range", "Delete the keys with START <= key < END."),
        "load": Entry(
            "shardkv_addons.load_dump.cli:load", "Load keys and values from JSON Lines, CSV or Redis."
        ),
        "dump": Entry(
            "shardkv_addons.load_dump.cli:dump", "Write keys and values to FILE, as JSON Lines or CSV."
        ),
    },
    "Coordinate programs": {
        "watch": Entry("shardkv_ops.cli.data.watch:watch", "Print the changes of keys as they happen."),
        "history": Entry("shardkv_ops.cli.data.history:history", "List the retained changes of keys."),
        "undo": Entry("shardkv_ops.cli.data.undo:undo", "Revert the retained changes of keys."),
        "lock": Entry("shardkv_ops.cli.data.lock:lock", "Run COMMAND while this machine holds the lock NAME."),
        "holder": Entry("shardkv_ops.cli.data.lock:holder", "Print the fencing token and text of lock NAME."),
        "queue": Entry("shardkv_ops.cli.data.queue:queue", "Show the state of a work queue."),
    },
    "Run a cluster": {
        "up": Entry("shardkv_ops.cli.run.up:up", "Start a cluster on this machine, until Ctrl-C."),
        "down": Entry("shardkv_ops.cli.run.up:down", "Stop the cluster in --data."),
        "node": Entry("shardkv_ops.cli.run.node:node", "Run this machine's share of a cluster, until SIGTERM."),
        "init": Entry(
            "shardkv_ops.cli.run.init:init", "Create a cluster on running nodes, and wait until it serves."
        ),
        "certs": Entry("shardkv_ops.cli.access.certs:certs", "Create a TLS certificate in DIRECTORY."),
        "serve": Entry("shardkv_ops.cli.run.serve:serve", "Run one process in the foreground, until SIGTERM."),
    },
    "Observe and administer": {
        "status": Entry(
            "shardkv_ops.cli.operate.status:status", "Show the processes, the leaders and the moving shards."
        ),
        "top": Entry("shardkv_ops.cli.operate.top:top", "Show roles, lag, load and moves live."),
        "health": Entry(
            "shardkv_ops.cli.operate.health:health",
            "Check whether the replica or node at HOST:PORT is healthy.",
        ),
        "monitoring": Entry(
            "shardkv_ops.cli.operate.monitoring:monitoring", "Print the files for Prometheus and Grafana."
        ),
        "admin": Entry(
            "shardkv_ops.cli.admin_group:admin", "Administer the map, groups, replicas, users and quotas."
        ),
        "bench": Entry(
            "shardkv_addons.benchmark.cli.bench:bench", "Generate load, and report throughput and latency."
        ),
        "verify": Entry("shardkv_addons.verify.cli:verify", "Check the cluster's guarantees under a load."),
    },
    "Back up and recover": {
        "backup": Entry(
            "shardkv_addons.backup.cli.backup:backup", "Back up the cluster to a directory or to S3."
        ),
        "restore": Entry(
            "shardkv_addons.backup.cli.restore:restore",
            "Restore the newest backed-up data into an empty cluster.",
        ),
        "recover": Entry(
            "shardkv_ops.cli.operate.recover:recover",
            "Make the replica in each DATA the only voter of its group.",
        ),
        "upgrade": Entry(
            "shardkv_addons.backup.cli.restore:upgrade", "Import the data of shardkv 0.1 into a new cluster."
        ),
    },
}
COMMANDS = {name: entry.location for section in SECTIONS.values() for name, entry in section.items()}
# The commands that start servers or open their files. They need the extra `server`, and do not run on Windows.
POSIX_COMMANDS = {"up", "down", "serve", "node", "backup", "restore", "upgrade", "recover", "bench"}
