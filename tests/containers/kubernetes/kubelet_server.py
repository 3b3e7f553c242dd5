"""Serves the kubelet's endpoints for `kubectl exec`, `cp` and `logs`, which the API server calls.

An exec is a WebSocket with the subprotocol v5.channel.k8s.io: the first byte of each message names a stream.
There are no terminals, and logs cannot be followed.
"""

import asyncio
import json
import ssl
from contextlib import suppress
from subprocess import DEVNULL, PIPE

from aiohttp import web

from tests.containers.kubernetes.kubelet import PORT
from tests.containers.kubernetes.runtime import GATEWAY

STDIN, STDOUT, STDERR, STATUS, CLOSE = b"\0", b"\1", b"\2", b"\3", b"\xff"


class KubeletServer:
    def __init__(self, kubelet):
        self._kubelet = kubelet

    async def start(self, certificate, key):
        """The API server does not verify the certificate."""
        application = web.Application()
        application.router.add_route("*", "/exec/{namespace}/{pod}/{container}", self._exec)
        application.router.add_get("/containerLogs/{namespace}/{pod}/{container}", self._logs)
        runner = web.AppRunner(application)
        await runner.setup()
        tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        tls.load_cert_chain(certificate, key)
        await web.TCPSite(runner, GATEWAY, PORT, ssl_context=tls).start()

    def _worker(self, request):
        return self._kubelet.worker_of(request.match_info["namespace"], request.match_info["pod"])

    async def _logs(self, request):
        worker = self._worker(request)
        age = 2 if request.query.get("previous") == "true" else 1
        if worker is None or len(worker.logs) < age:
            raise web.HTTPBadRequest(text="the container has not started")
        lines = worker.logs[-age].read_bytes().splitlines(keepends=True)
        count = int(request.query.get("tailLines", len(lines)))
        return web.Response(body=b"".join(lines[max(0, len(lines) - count) :]))

    async def _exec(self, request):
        socket = web.WebSocketResponse(protocols=["v5.channel.k8s.io"])
        await socket.prepare(request)
        worker = self._worker(request)
        if worker is None or worker.container is None:
            status = {"status": "Failure", "message": "container not found"}
        else:
            stdin = PIPE if request.query.get("input") == "1" else DEVNULL
            command = request.query.getall("command")
            process = await worker.container.execute(command, stdin=stdin, stdout=PIPE, stderr=PIPE)
            feeding = asyncio.create_task(_feed(socket, process.stdin))
            await asyncio.gather(
                _forward(process.stdout, socket, STDOUT), _forward(process.stderr, socket, STDERR)
            )
            status = _status_of(await process.wait())
            feeding.cancel()
        with suppress(ConnectionError):
            await socket.send_bytes(STATUS + json.dumps(status).encode())
        await socket.close()
        return socket


async def _feed(socket, stdin):
    """Reading from the socket also answers kubectl's pings."""
    async for message in socket:
        if message.data == CLOSE + STDIN:
            stdin.close()
        elif message.data.startswith(STDIN):
            stdin.write(message.data[1:])


async def _forward(stream, socket, channel):
    while data := await stream.read(1 << 15):
        with suppress(ConnectionError):  # As in a real container, the process outlives kubectl.
            await socket.send_bytes(channel + data)


def _status_of(exit_status):
    if exit_status == 0:
        return {"status": "Success"}
    code = exit_status if exit_status > 0 else 128 - exit_status
    causes = [{"reason": "ExitCode", "message": str(code)}]
    return {"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": causes}}
