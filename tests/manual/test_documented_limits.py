"""The numbers in the table of docs/guide/limits.md are those of the code."""

import re

import click

from shardkv.client.core.clerk_core import MAX_OUTSTANDING
from shardkv.client.core.commit.part_sizes import MAX_UNSPLIT_BYTES
from shardkv.client.core.requests import MAX_OUTSTANDING_PER_CALL
from shardkv.client.low_level.transaction import MAX_OPERATIONS as MAX_REDIS_OPERATIONS
from shardkv.client.queues.options import MAX_PAYLOAD_BYTES
from shardkv.client.txn.atomic import MAX_SIZE_IN_VALUES
from shardkv.gateway.batch import MAX_OPERATIONS
from shardkv.gateway.executor import OPTIONS as DISPATCH_OPTIONS
from shardkv.gateway.open_calls import LIMITS as CALL_LIMITS
from shardkv.gateway.transactions import MAX_READ_BYTES
from shardkv.server.snapshots.options import SnapshotOptions
from shardkv.shardctrler.access.accounts import MAX_PREFIXES, MAX_USERS
from shardkv.shardctrler.admin_requests import MAX_ACCOUNTS_BYTES
from shardkv.wire.kv.lock_queue import MAX_SEMAPHORE_SLOTS
from shardkv.wire.kv.transactions import (
    MAX_DELETES,
    MAX_GROUP_BYTES,
    MAX_KEYS,
    MAX_PART_KEYS,
    MAX_PARTICIPANT_BYTES,
    MAX_PARTS,
    MAX_RANGES_BYTES,
    MAX_SHARD_BYTES,
)
from shardkv.wire.kv.ttl import MAX_TTL_MS, MIN_TTL_MS
from shardkv.wire.rpc import stream
from shardkv.wire.rpc.acceptor import AcceptorOptions
from shardkv_addons.http.connection import HttpLimits
from shardkv_addons.resp.session import MAX_WATCHED
from shardkv_ops.cli.main import main
from tests.check.sources import ROOT

# The code has sizes in bytes, and times in milliseconds.
UNITS = {"": 1, "bytes": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "ms": 1, "years": 365 * 86_400_000}
QUANTITY = re.compile(r"(\d[\d,]*)(?: (bytes|\wi?B|m?s|years)\b)?")


def numbers_in(text):
    return [int(digits.replace(",", "")) * UNITS[unit] for digits, unit in QUANTITY.findall(text)]


def documented_limits():
    table = (ROOT / "docs/guide/limits.md").read_text().split("\n\n")[1]
    _header, _rule, *rows = re.findall(r"(?m)^\| (.+) \| (.+) \|$", table)
    return {what: numbers_in(limit) for what, limit in rows}


def node_option(flag):
    node = main.get_command(click.Context(main), "node")
    (option,) = (each for each in node.params if flag in each.opts)
    return option


def test_each_documented_limit_is_that_of_the_code():
    key = node_option("--max-key-bytes")
    value = node_option("--max-value-bytes")
    snapshots = SnapshotOptions()
    assert documented_limits() == {
        "Key": [1, key.default, key.type.max],
        "Value": [value.default, value.type.max],
        "TTL": [MIN_TTL_MS, MAX_TTL_MS],
        "Transaction's reads and writes": [MAX_KEYS, MAX_REDIS_OPERATIONS, MAX_PART_KEYS, MAX_DELETES],
        "Transaction's size": [MAX_SIZE_IN_VALUES, MAX_RANGES_BYTES],
        "Transaction's groups": [MAX_PARTS],
        "Transaction's data in one shard": [MAX_SHARD_BYTES],
        "Transaction's data in one group": [MAX_GROUP_BYTES],
        "Value in a transaction": [MAX_PARTICIPANT_BYTES, MAX_UNSPLIT_BYTES],
        "Values that a gRPC `Txn` reads": [MAX_READ_BYTES],
        "Clerk's batch": [MAX_OUTSTANDING_PER_CALL],
        "gRPC batch": [MAX_OPERATIONS, DISPATCH_OPTIONS.reply_bytes],
        "Requests of a gRPC channel's waiting calls": [CALL_LIMITS.parked_bytes_per_connection],
        "Clerk's outstanding operations": [MAX_OUTSTANDING],
        "Open snapshots per group": [snapshots.max_open, snapshots.max_open_per_user],
        "Job's payload": [MAX_PAYLOAD_BYTES],
        "Semaphore": [MAX_SEMAPHORE_SLOTS],
        "Overwritten data that a snapshot keeps": [snapshots.max_held_bytes],
        "HTTP request line": [HttpLimits().line_bytes],
        "Keys that a Redis client watches": [MAX_WATCHED],
        "One request or reply between processes": [stream.MAX_PAYLOAD_BYTES],
        "Users": [MAX_USERS, MAX_ACCOUNTS_BYTES],
        "A user's key prefixes": [MAX_PREFIXES],
        "Clients' connections to a replica": [AcceptorOptions().max_clients],
    }
