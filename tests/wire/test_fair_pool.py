"""The fair sharing of a listener's connection slots as a pure function, compared with a simple model."""

from random import Random

import pytest

from shardkv.wire.rpc.acceptor import OPTIONS as ACCEPTOR_OPTIONS
from shardkv.wire.rpc.acceptor import (
    DescriptorBudget,
    Inbound,
    MemoryBudget,
    TooFewDescriptors,
    source_of,
)
from shardkv.wire.rpc.fairness import FairPool
from shardkv.wire.rpc.stream import CALL, RECORD, SMALL_PAYLOAD_BYTES, Parser
from shardkv.wire.security.auth import AuthState
from tests.wire.untracked import Untracked


def test_the_owner_with_the_most_items_loses_its_oldest() -> None:
    share: FairPool[str] = FairPool(5)
    for item in ("a1", "b1", "a2", "a3", "c1"):
        share.add(item, item[0])
    assert share.eviction_candidate() is None
    share.add("d1", "d")
    assert share.eviction_candidate() == "a1"
    share.remove("a1")
    assert share.eviction_candidate() is None
    share.add("c2", "c", weight=3)  # This item costs as much as three.
    assert share.used == 8 and share.eviction_candidate() == "c1"
    share.remove("c1")
    assert share.eviction_candidate() == "c2", "owner c still has the most items"
    share.remove("c2")
    share.remove("c2")
    assert share.used == 4 and share.eviction_candidate() is None


def test_a_pool_evicts_busy_items_only_if_all_are_busy() -> None:
    busy = {"a1"}
    share: FairPool[str] = FairPool(1, lambda item: item in busy)
    share.add("a1", "a")
    share.add("a2", "a")
    assert share.eviction_candidate() == "a2"
    busy.add("a2")
    assert share.eviction_candidate() in busy


def test_a_pool_always_matches_a_plain_count() -> None:
    rng = Random(1)
    share: FairPool[int] = FairPool(20)
    there: dict[int, tuple[str, int]] = {}
    for item in range(3000):
        if there and rng.random() < 0.45:
            gone = rng.choice(list(there))
            share.remove(gone)
            del there[gone]
        else:
            again = rng.choice(list(there)) if there and rng.random() < 0.3 else item
            there[again] = rng.choice("abc"), rng.choice([1, 3])
            share.add(again, *there[again])
        assert share.used == sum(weight for _, weight in there.values()) and len(share) == len(there)
        one = share.eviction_candidate()
        assert (one is None) == (share.used <= share.capacity)
        if one is not None:
            counts: dict[str, int] = {}
            for owner, weight in there.values():
                counts[owner] = counts.get(owner, 0) + weight
            assert counts[there[one][0]] == max(counts.values())
            share.remove(one)
            del there[one]


def test_descriptors_are_kept_for_files_and_peers_whatever_the_limit() -> None:
    with pytest.raises(
        TooFewDescriptors, match=f"RLIMIT_NOFILE is 100, .* at least {ACCEPTOR_OPTIONS.min_descriptors}"
    ):
        DescriptorBudget.divide(100)
    for limit in (ACCEPTOR_OPTIONS.min_descriptors, 256, 1024, 2056, 4096, 20_000, 30_000, 1 << 20):
        divided = DescriptorBudget.divide(limit)
        clients = divided.clients + divided.unauthenticated + 2 * divided.pages
        assert clients + divided.peers + 2 * divided.tables + ACCEPTOR_OPTIONS.reserved_descriptors <= limit
        assert min(divided.clients, divided.unauthenticated, divided.peers, divided.pages) >= 6, divided


@pytest.mark.parametrize(
    ("limit", "tables", "clients", "unauthenticated"),
    [
        (192, 24, 30, 14),
        (1024, 128, 342, 170),
        (4096, 496, 1920, 480),
        (20_000, 1955, 10_000, 3398),
        (65_536, 4096, 10_000, 6000),
    ],
)
def test_open_tables_grow_with_the_limit_and_leave_room_for_clients(limit, tables, clients, unauthenticated):
    divided = DescriptorBudget.divide(limit)
    assert (divided.tables, divided.clients, divided.unauthenticated) == (tables, clients, unauthenticated)


def test_the_ipv6_network_of_a_machine_is_one_source() -> None:
    assert source_of("2001:db8::1") == source_of("2001:db8::ffff") != source_of("2001:db8:0:1::1")
    assert source_of("::ffff:10.0.0.1") == source_of("10.0.0.1") != source_of("10.0.0.2")
    assert source_of("fe80::1%eth0") == source_of("fe80::2")


def test_held_bytes_are_bounded_and_a_node_is_disconnected_last() -> None:
    ended: list[Inbound] = []
    held = MemoryBudget(ended.append, max_bytes=100)
    one, other, node = (Inbound(name, name, 0.0, Untracked()) for name in ("one", "other", "node"))
    node.auth_state = AuthState.NODE
    held.set_buffered_bytes(node, 60)
    held.set_buffered_bytes(one, 30)
    assert held.is_tight and not ended
    held.set_buffered_bytes(other, 20)
    assert ended == [one] and held.total == 80
    held.set_buffered_bytes(node, 90)
    assert ended == [one, other] and held.total == 90
    held.set_buffered_bytes(node, 101)
    assert ended[-1] is node and held.total == 0
    held.set_buffered_bytes(one, 10)
    held.release(one)
    assert held.total == 0


@pytest.mark.costly
def test_a_large_unauthenticated_record_is_skipped_and_the_next_one_is_read() -> None:
    def record(number: int, size: int) -> bytes:
        return RECORD.pack(CALL, number, 7, size) + b"kv.read" + bytes(size)

    data = (
        record(1, 10) + record(2, SMALL_PAYLOAD_BYTES + 1) + record(3, 20) + record(4, 1 << 20) + record(5, 1)
    )
    for step in (7, 1000, len(data)):
        parser, found, peak = Parser(limit_payloads=True), [], 0
        for start in range(0, len(data), step):
            parser.feed(data[start : start + step])
            for _, number, method, payload in parser.records():
                assert method == "kv.read"
                found.append((number, None if payload is None else len(payload)))
            peak = max(peak, len(parser))
        assert found == [(1, 10), (2, None), (3, 20), (4, None), (5, 1)]
        assert len(parser) == 0 and peak <= SMALL_PAYLOAD_BYTES + 100
