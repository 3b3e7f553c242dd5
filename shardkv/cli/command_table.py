"""The top-level commands by task, as `shardkv --help` lists them without importing any."""

from __future__ import annotations

from typing import NamedTuple


class Entry(NamedTuple):
    location: str  # This is "module:attribute" in `commands/`.
    summary: str  # The first sentence of the command's help. A test compares the two.


SECTIONS = {
    "Read and write keys": {
        "get": Entry("data:get", "Print the value of KEY."),
        "put": Entry("data:put", "Set KEY to VALUE."),
        "put-if-absent": Entry("data:put_if_absent", "Set KEY to VALUE if KEY is absent."),
        "cas": Entry("data:cas", "Set KEY to NEW if its value is OLD."),
        "append": Entry("data:append", "Append VALUE to the value of KEY."),
        "incr": Entry("data:incr", "Add BY to the integer in KEY."),
        "delete": Entry("data:delete", "Delete KEY."),
        "expire": Entry("data:expire", "Let KEY expire TTL seconds from now."),
        "ttl": Entry("data:ttl", "Print the remaining TTL of KEY in seconds (a lower bound)."),
        "tx": Entry("transactions:tx", "Run the transaction in SCRIPT: all of its writes, or none."),
    },
    "Work with ranges of keys": {
        "ls": Entry("data:ls", "List one level of the key hierarchy below PREFIX."),
        "scan": Entry("data:scan", "Print the pairs with START <= key < END, in key order."),
        "count": Entry("data:count", "Count the keys with START <= key < END."),
        "delete-range": Entry("data:delete_range", "Delete the keys with START <= key < END."),
        "load": Entry("load_dump:load", "Load keys and values from JSON Lines, CSV or Redis."),
        "dump": Entry("load_dump:dump", "Write keys and values to FILE, as JSON Lines or CSV."),
    },
    "Coordinate programs": {
        "watch": Entry("watch:watch", "Print the changes of keys as they happen."),
        "history": Entry("history:history", "List the retained changes of keys."),
        "undo": Entry("undo:undo", "Revert the retained changes of keys."),
        "lock": Entry("lock:lock", "Run COMMAND while this machine holds the lock NAME."),
        "holder": Entry("lock:holder", "Print the fencing token and text of lock NAME."),
        "queue": Entry("queue:queue", "Show the state of a work queue."),
    },
    "Run a cluster": {
        "up": Entry("up:up", "Start a cluster on this machine, until Ctrl-C."),
        "down": Entry("up:down", "Stop the cluster in --data."),
        "node": Entry("node:node", "Run this machine's share of a cluster, until SIGTERM."),
        "init": Entry("init:init", "Create a cluster on running nodes, and wait until it serves."),
        "certs": Entry("certs:certs", "Create a TLS certificate in DIRECTORY."),
        "serve": Entry("serve:serve", "Run one process in the foreground, until SIGTERM."),
    },
    "Observe and administer": {
        "status": Entry("status:status", "Show the processes, the leaders and the moving shards."),
        "top": Entry("top:top", "Show roles, lag, load and moves live."),
        "health": Entry("health:health", "Check whether the replica or node at HOST:PORT is healthy."),
        "monitoring": Entry("monitoring:monitoring", "Print the files for Prometheus and Grafana."),
        "admin": Entry("admin:admin", "Administer the map, groups, replicas, users and quotas."),
        "bench": Entry("bench:bench", "Generate load, and report throughput and latency."),
        "verify": Entry("_verify:verify", "Check the cluster's guarantees under a load."),
    },
    "Back up and recover": {
        "backup": Entry("backup:backup", "Back up the cluster to a directory or to S3."),
        "restore": Entry("restore:restore", "Restore the newest backed-up data into an empty cluster."),
        "recover": Entry("recover:recover", "Make the replica in each DATA the only voter of its group."),
        "upgrade": Entry("restore:upgrade", "Import the data of shardkv 0.1 into a new cluster."),
    },
}
COMMANDS = {name: entry.location for section in SECTIONS.values() for name, entry in section.items()}
# The commands that start servers or open their files. They need the extra `server`, and do not run on Windows.
POSIX_COMMANDS = {"up", "down", "serve", "node", "backup", "restore", "upgrade", "recover", "bench"}
