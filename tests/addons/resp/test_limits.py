"""The sizes that docs/addons/redis.md promises, and the bounds on the proxy's memory."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from shardkv.client.low_level.transaction import MAX_OPERATIONS
from tests.addons.resp.raw_client import RawClient

pytestmark = pytest.mark.processes

MIB = 1 << 20


def names(count, letters="az"):
    """Keys that alternate between the groups."""
    return [f"{letters[number % len(letters)]}{number}" for number in range(count)]


def pairs(keys):
    return [word for key in keys for word in (key, 1)]


def transaction(client, commands):
    return client.pipeline([["MULTI"], *commands, ["EXEC"]])[-1]


def test_a_transaction_writes_16000_keys_and_del_has_no_limit(proxy):
    keys = names(16_000)
    assert transaction(proxy, [["MSET", *pairs(keys)], *(["EXPIRE", key, 900] for key in keys)]) == [
        "+OK",
        *[1] * len(keys),
    ]
    assert 0 < proxy("TTL", keys[-1]) <= 900
    assert proxy("DEL", "none", *keys, keys[0]) == len(keys)
    assert proxy("DBSIZE") == 0


def test_del_takes_more_bytes_of_keys_than_one_transaction(proxy):
    keys = [key.ljust(4000, "-") for key in names(4500)]
    assert proxy("MSET", keys[0], 1, keys[-1], 1) == "+OK"
    assert proxy("DEL", *keys) == 2
    assert proxy("DBSIZE") == 0


@pytest.mark.parametrize(("count", "letters"), [(8192, "a"), (8192 - 128, "aaaz")])
def test_a_transaction_reads_and_writes_8192_keys_less_128_for_each_further_group(proxy, count, letters):
    assert transaction(proxy, [["INCR", key] for key in names(count, letters)]) == [1] * count


def test_a_key_counts_once_however_many_commands_use_it(proxy):
    assert transaction(proxy, [["INCR", "a"]] * 20_000) == list(range(1, 20_001))
    assert proxy("MSET", *pairs(["z"] * 20_000)) == "+OK"


def test_a_transaction_that_is_too_large_changes_nothing(proxy):
    assert "transaction=False" in proxy("MSET", *pairs(names(MAX_OPERATIONS + 1)))
    assert "transaction=False" in transaction(proxy, [["SET", key, bytes(MIB)] for key in names(17)])
    assert proxy("DBSIZE") == 0


def peak_mib(client):
    fields = dict(line.split(b":") for line in client("INFO", "memory").splitlines()[1:])
    return int(fields[b"used_memory_peak"]) // MIB


def test_a_small_request_cannot_make_a_huge_reply(proxy):
    proxy("SET", "a", bytes(MIB))
    before = peak_mib(proxy)
    for commands in ([["GET", "a"]] * 1000, [["MGET", *"a" * 1000]], [["GETEX", "a", "PERSIST"]] * 1000):
        assert transaction(proxy, [["SET", "z", 1], *commands]).startswith("-EXECABORT nothing was done")
    assert "more than 64 MiB" in transaction(proxy, [["COPY", "a", key] for key in names(1000)])
    assert "more than 64 MiB" in proxy("MGET", *"a" * 1000)
    assert proxy("KEYS", "*") == [b"a"]
    assert peak_mib(proxy) < before + 200


def test_many_clients_share_one_budget_for_large_reads(proxy, two_groups):
    proxy("SET", "a", bytes(MIB))
    before = peak_mib(proxy)

    def read(_):
        with RawClient(two_groups) as client:
            return client("MGET", *"a" * 100)

    with ThreadPoolExecutor(16) as pool:
        assert {reply.split()[0] for reply in pool.map(read, range(16))} <= {"-UNAVAILABLE", "-ERR"}
    assert peak_mib(proxy) < before + 300
    assert proxy("MGET", *"a" * 20) == [bytes(MIB)] * 20


def test_replies_wait_for_a_client_that_reads_late(proxy, two_groups):
    proxy("SET", "a", bytes(MIB))
    before = peak_mib(proxy)
    with RawClient(two_groups) as slow:
        slow.send([*[["GET", "a"]] * 150, ["SET", "z", 1]])
        assert slow.read() == bytes(MIB)
        assert proxy("GET", "z") is None
        assert all(slow.read() == bytes(MIB) for _ in range(149))
        assert slow.read() == "+OK"
    assert peak_mib(proxy) < before + 100


def test_a_client_may_send_far_more_than_64_mib_before_it_reads(proxy):
    proxy("SET", "a", bytes(MIB))
    commands = [*[["GET", "a"]] * 120, *[["SET", "z", bytes(MIB)]] * 150]
    assert proxy.pipeline(commands) == [*[bytes(MIB)] * 120, *["+OK"] * 150]


def test_a_client_that_never_reads_gets_errors_instead_of_a_deadlock(proxy):
    """The commands must not fit into the buffers: 384 MiB in the proxy, and up to 36 MiB in Linux's sockets."""
    proxy("SET", "a", bytes(MIB))
    proxy.send([["GET", "a"]] * 120)
    for _ in range(450):
        proxy.send([["SET", "z", bytes(MIB)]])
    errors = {proxy.read() for _ in range(120 + 450)} - {bytes(MIB), "+OK"}
    assert errors == {"-ERR nothing was done: 64 MiB of replies wait to be read"}
