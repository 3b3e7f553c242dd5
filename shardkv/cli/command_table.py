"""The top-level commands by task, as `shardkv --help` lists them without importing any."""

from typing import NamedTuple


class Entry(NamedTuple):
    location: str  # This is "module:attribute" below `shardkv.cli`.
    summary: str  # The first sentence of the command's help. A test compares the two.


SECTIONS = {
    "Read and write keys": {
        "get": Entry("data.keys:get", "Print the value of KEY."),
        "put": Entry("data.keys:put", "Set KEY to VALUE."),
        "put-if-absent": Entry("data.keys:put_if_absent", "Set KEY to VALUE if KEY is absent."),
        "cas": Entry("data.keys:cas", "Set KEY to NEW if its value is OLD."),
        "append": Entry("data.keys:append", "Append VALUE to the value of KEY."),
        "incr": Entry("data.keys:incr", "Add BY to the integer in KEY."),
        "delete": Entry("data.keys:delete", "Delete KEY."),
        "expire": Entry("data.keys:expire", "Let KEY expire TTL seconds from now."),
        "ttl": Entry("data.keys:ttl", "Print the remaining TTL of KEY in seconds (a lower bound)."),
        "tx": Entry("data.transactions:tx", "Run the transaction in SCRIPT: all of its writes, or none."),
    },
    "Work with ranges of keys": {
        "ls": Entry("data.keys:ls", "List one level of the key hierarchy below PREFIX."),
        "scan": Entry("data.keys:scan", "Print the pairs with START <= key < END, in key order."),
        "count": Entry("data.keys:count", "Count the keys with START <= key < END."),
        "delete-range": Entry("data.keys:delete_range", "Delete the keys with START <= key < END."),
        "load": Entry("data.load_dump:load", "Load keys and values from JSON Lines, CSV or Redis."),
        "dump": Entry("data.load_dump:dump", "Write keys and values to FILE, as JSON Lines or CSV."),
    },
    "Coordinate programs": {
        "watch": Entry("data.watch:watch", "Print the changes of keys as they happen."),
        "history": Entry("data.history:history", "List the retained changes of keys."),
        "undo": Entry("data.undo:undo", "Revert the retained changes of keys."),
        "lock": Entry("data.lock:lock", "Run COMMAND while this machine holds the lock NAME."),
        "holder": Entry("data.lock:holder", "Print the fencing token and text of lock NAME."),
        "queue": Entry("data.queue:queue", "Show the state of a work queue."),
    },
    "Run a cluster": {
        "up": Entry("run.up:up", "Start a cluster on this machine, until Ctrl-C."),
        "down": Entry("run.up:down", "Stop the cluster in --data."),
        "node": Entry("run.node:node", "Run this machine's share of a cluster, until SIGTERM."),
        "init": Entry("run.init:init", "Create a cluster on running nodes, and wait until it serves."),
        "certs": Entry("access.certs:certs", "Create a TLS certificate in DIRECTORY."),
        "serve": Entry("run.serve:serve", "Run one process in the foreground, until SIGTERM."),
    },
    "Observe and administer": {
        "status": Entry("operate.status:status", "Show the processes, the leaders and the moving shards."),
        "top": Entry("operate.top:top", "Show roles, lag, load and moves live."),
        "health": Entry("operate.health:health", "Check whether the replica or node at HOST:PORT is healthy."),
        "monitoring": Entry("operate.monitoring:monitoring", "Print the files for Prometheus and Grafana."),
        "admin": Entry("admin_group:admin", "Administer the map, groups, replicas, users and quotas."),
        "bench": Entry("measure.bench:bench", "Generate load, and report throughput and latency."),
        "verify": Entry("measure.verify:verify", "Check the cluster's guarantees under a load."),
    },
    "Back up and recover": {
        "backup": Entry("backups.backup:backup", "Back up the cluster to a directory or to S3."),
        "restore": Entry("backups.restore:restore", "Restore the newest backed-up data into an empty cluster."),
        "recover": Entry(
            "operate.recover:recover", "Make the replica in each DATA the only voter of its group."
        ),
        "upgrade": Entry("backups.restore:upgrade", "Import the data of shardkv 0.1 into a new cluster."),
    },
}
COMMANDS = {name: entry.location for section in SECTIONS.values() for name, entry in section.items()}
# The commands that start servers or open their files. They need the extra `server`, and do not run on Windows.
POSIX_COMMANDS = {"up", "down", "serve", "node", "backup", "restore", "upgrade", "recover", "bench"}
