"""TLS handshakes are queued fairly, so a thousand hostile addresses do not delay a client."""

import asyncio

import pytest

from shardkv.wire.rpc import tls_handshakes
from shardkv.wire.rpc.acceptor import OPTIONS as ACCEPTOR_OPTIONS
from shardkv.wire.rpc.tls_handshakes import OPTIONS as HANDSHAKE_OPTIONS
from shardkv.wire.rpc.tls_handshakes import HandshakeScheduler
from tests.sim.environment.virtual_time import in_virtual_time

pytestmark = pytest.mark.versions


class Attack:
    """Each connection of its `sources` begins a handshake and then stays silent. A dropped source connects
    again.
    """

    def __init__(self, sources: int) -> None:
        self.handshakes: HandshakeScheduler[tuple[str, int]] = HandshakeScheduler(self._begin, self._drop)
        self.begun: list[tuple[str, int]] = []
        self._sources = [f"hostile {n}" for n in range(sources)]

    def come(self) -> None:
        for source in self._sources:
            for number in range(5):
                self.handshakes.add((source, number), source)

    def _begin(self, item: tuple[str, int]) -> None:
        self.begun.append(item)
        asyncio.get_running_loop().call_later(ACCEPTOR_OPTIONS.login_timeout_seconds, self._drop, item)

    def _drop(self, item: tuple[str, int]) -> None:
        self.handshakes.remove(item, item[0])
        self.handshakes.suspect(item[0])
        asyncio.get_running_loop().call_soon(self.handshakes.add, item, item[0])

    async def seconds_of(self, source: str) -> float:
        loop = asyncio.get_running_loop()
        came = loop.time()
        self.handshakes.add((source, 0), source)
        while (source, 0) not in self.begun:
            await asyncio.sleep(0.01)
        self.handshakes.remove((source, 0), source)
        return loop.time() - came


@in_virtual_time
async def test_a_client_is_not_delayed_by_a_thousand_hostile_addresses() -> None:
    attack = Attack(1000)
    attack.handshakes.trust("known")
    attack.come()
    assert await attack.seconds_of("known") < 0.1, "clients have logged in from this address before"
    while len({source for source, _ in attack.begun}) < 1001:
        await asyncio.sleep(0.1)
    # By now each address has had its first turn, and has lost its slot.
    await asyncio.sleep(ACCEPTOR_OPTIONS.login_timeout_seconds)
    assert await attack.seconds_of("new") < 0.1
    before = len(attack.begun)
    await asyncio.sleep(10.0)
    assert (
        0
        < len(attack.begun) - before
        <= HANDSHAKE_OPTIONS.suspects_burst + 10 * HANDSHAKE_OPTIONS.suspects_per_second
    )
    # Behind the same address as an attacker, the first client that logs in makes way for all others.
    attack.handshakes.trust("hostile 7")
    assert await attack.seconds_of("hostile 7") < 0.1
    attack.handshakes.close()


@in_virtual_time
async def test_a_client_that_breaks_off_makes_no_suspect_of_an_address_where_others_log_in() -> None:
    handshakes: HandshakeScheduler[int] = HandshakeScheduler(lambda item: None, lambda item: None)
    for _ in range(2):
        handshakes.trust("office")
        handshakes.suspect("office")
        assert not handshakes.is_suspect("office")
    handshakes.suspect("office")
    assert handshakes.is_suspect("office")
    handshakes.close()


@in_virtual_time
async def test_the_memory_for_sources_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(vars(tls_handshakes.OPTIONS), "max_remembered", 3)
    monkeypatch.setitem(vars(tls_handshakes.OPTIONS), "max_per_tick", 0)  # All handshakes stay queued.
    handshakes: HandshakeScheduler[int] = HandshakeScheduler(lambda item: None, lambda item: None)
    for number in range(10):
        handshakes.suspect(str(number))
        handshakes.add(number, str(number))
        handshakes.trust(str(number + 100))
    handshakes.trust("8")
    assert [list(queue.sources) for queue in handshakes._queues] == [["108", "109", "8"], [], ["7", "9"]]
    for number in range(10):
        handshakes.remove(number, str(number))
    assert handshakes.waiting == 0, "no handshake stays queued for a closed connection"
    handshakes.close()


@in_virtual_time
async def test_a_proxy_has_no_rate_limit_but_begins_few_handshakes_at_a_time() -> None:
    clock, begun_at, dropped = asyncio.get_running_loop().time, [], []
    handshakes = HandshakeScheduler(
        lambda _: begun_at.append(clock()), dropped.append, options=tls_handshakes.PROXY_OPTIONS
    )
    for number in range(1000):
        handshakes.add(number, "balancer")
    await asyncio.sleep(0.2)
    assert len(begun_at) == 1000 and not dropped
    assert max(map(begun_at.count, begun_at)) == 8
