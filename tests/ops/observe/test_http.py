"""The HTTP server for Prometheus and load balancers, on a real port."""

import asyncio

import pytest

from shardkv_ops.local.ports import free_port_base
from shardkv_ops.observe.exporting.http import http_response, serve_http


def page(text):
    async def respond(accept):
        return http_response("200 OK", text, "text/plain")

    return respond


@pytest.mark.parametrize(
    ("request_line", "has_pages", "status", "body"),
    [
        (b"GET /serving", True, b"200", b"serving"),
        (b"GET /serving?from=balancer", True, b"200", b"serving"),
        (b"GET /serving/more", True, b"200", b"default"),
        (b"GET /serving", False, b"200", b"default"),
        (b"POST /serving", True, b"405", b""),
    ],
)
def test_a_page_serves_only_a_get_of_its_own_path(request_line, has_pages, status, body):
    async def main():
        port, pages = free_port_base(1), {"/serving": page(b"serving")} if has_pages else None
        stop = await serve_http(page(b"default"), "127.0.0.1", port, 4, pages=pages)
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(request_line + b" HTTP/1.1\r\n\r\n")
            return await asyncio.wait_for(reader.read(), 10)
        finally:
            writer.close()
            await stop()

    head, _, received = asyncio.run(main()).partition(b"\r\n\r\n")
    assert (head.split()[1], received) == (status, body)
