"""The HTTP callers of `make chaos` find a write that is applied twice."""

import asyncio
from contextlib import closing
from itertools import count

import pytest

from tests.chaos.http_callers import KEY_POLICIES, REPEATED_AFTER_DEATH, HttpCallers
from tests.check.linearizability import NotLinearizable
from tests.helpers.waiting import eventually
from tests.sim.workloads.mixed import Workload

pytestmark = pytest.mark.processes


async def open_relay(port, loses_response):
    """Relay each request to the proxy. To a caller, a lost response looks like the proxy's death."""

    async def relay(reader, writer):
        from_proxy, to_proxy = await asyncio.open_connection("127.0.0.1", port)
        with closing(writer), closing(to_proxy):
            head = await reader.readuntil(b"\r\n\r\n")
            body_bytes = int(head.partition(b"Content-Length: ")[2].split()[0])
            request = head.replace(b"\r\n", b"\r\nConnection: close\r\n", 1) + await reader.readexactly(
                body_bytes
            )
            to_proxy.write(request)
            response = await from_proxy.read()
            if not loses_response(head):
                writer.write(response)

    return await asyncio.start_server(relay, "127.0.0.1", 0)


def run_callers(cluster, http, key_policy, loses_response, is_enough):
    """Returns the callers and their workload, once `is_enough` is true for the counts of their writes."""
    cluster.clear()
    work = Workload(0, keys=1)
    # The cluster remembers the Idempotency-Keys of earlier tests, so each has a seed of its own.
    callers = HttpCallers(KEY_POLICIES.index(key_policy), work, key_policy)

    async def scenario():
        relays = [await open_relay(http.port, loses_response) for _ in range(2)]
        async with relays[0], relays[1], cluster.async_clerk() as clerk:
            callers.start([f"127.0.0.1:{each.sockets[0].getsockname()[1]}" for each in relays], callers=2)
            await eventually(lambda: is_enough(callers.writes), 60, poll_seconds=0.01)
            await callers.stop()
            await callers.read_all(clerk)

    asyncio.run(scenario())
    return callers, work


@pytest.mark.parametrize("key_policy", KEY_POLICIES)
def test_repeated_writes_pass_only_with_the_same_idempotency_key(cluster, http, capsys, key_policy):
    appends = count()

    def loses_response(head):
        return b"/Append " in head and next(appends) % 2 == 0

    callers, work = run_callers(
        cluster, http, key_policy, loses_response, lambda writes: writes[REPEATED_AFTER_DEATH] >= 20
    )
    if key_policy == "keep":
        assert callers.verify() and work.verify()
    else:
        assert not callers.verify() and "WERE APPLIED TWICE" in capsys.readouterr().out
        with pytest.raises(NotLinearizable):
            work.verify()


def test_a_run_without_repeated_writes_fails(capsys):
    assert not HttpCallers(0, Workload(0)).verify()
    assert "NOT JUDGED" in capsys.readouterr().out
