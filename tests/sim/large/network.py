"""A simulated network whose calls take no time, which makes them several times cheaper to simulate."""

import asyncio

from shardkv.wire.calls import Unreachable
from tests.sim.environment.network import SimNetwork


class InstantCalls(SimNetwork):
    """Raft's messages keep their delay. A call whose server dies meanwhile fails when its handler ends."""

    async def call(self, source, target, method, payload, timeout):
        process = self._processes.get(target)
        if process is None:
            raise Unreachable(f"{target}: connection refused", was_sent=False)
        loop = asyncio.get_running_loop()
        reply = loop.create_future()

        def fail(reason):
            if not reply.done():
                reply.set_exception(Unreachable(f"{target}: {reason}", was_sent=True))

        async def serve():
            result = await process.handler(method, payload)
            if not process.host.alive:
                fail("the connection broke")
            elif not reply.done():
                reply.set_result(result)

        # `StepTimer` reports the name of the task.
        loop.create_task(serve(), name=method, context=process.host.context)  # noqa: RUF006
        timer = loop.call_later(timeout, fail, "no reply in time")
        try:
            return await reply
        finally:
            timer.cancel()
