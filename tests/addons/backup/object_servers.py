"""Local S3 servers for the tests of backups."""

import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from bench.live import free_port_base
from shardkv_addons.backup.stores.store import chunk_name

NAMES = [chunk_name(f"{n:02x}" * 32) for n in range(3)]


class Bucket(BaseHTTPRequestHandler):
    """The part of S3's API that every store has. It cannot delete many objects in one request."""

    kept: dict[str, bytes]
    errors: list[tuple[int, str]]  # The status and the code of the replies to the next PUTs.

    def do_PUT(self) -> None:
        data = self.rfile.read(int(self.headers["Content-Length"]))
        if self.errors:
            status, code = self.errors.pop(0)
            self._answer(status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode())
            return
        if self.headers["If-None-Match"] and urlsplit(self.path).path in self.kept:
            self._answer(412)
            return
        self.kept[urlsplit(self.path).path] = data
        self._answer(200)

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        if url.path.startswith("/none"):
            self._answer(
                404, b"<Error><Code>NoSuchBucket</Code><Message>The bucket does not exist</Message></Error>"
            )
            return
        if "list-type" not in parse_qs(url.query):
            self._answer(200 if url.path in self.kept else 404, self.kept.get(url.path, b""))
            return
        bucket = f"/{url.path.strip('/')}/"
        items = "".join(
            f"<Contents><Key>{name.removeprefix(bucket)}</Key><Size>{len(data)}</Size><ETag>x</ETag>"
            "<LastModified>2026-11-25T00:00:00.000Z</LastModified></Contents>"
            for name, data in self.kept.items()
        )
        self._answer(
            200, f"<ListBucketResult><IsTruncated>false</IsTruncated>{items}</ListBucketResult>".encode()
        )

    def do_DELETE(self) -> None:
        self.kept.pop(urlsplit(self.path).path, None)
        self._answer(204)

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self._answer(501)

    def _answer(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", "x")
        self.send_header("Last-Modified", "Wed, 25 Nov 2026 00:00:00 GMT")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments: object) -> None: ...


@contextmanager
def serving(
    kept: dict[str, bytes],
    port: int = 0,
    tls: ssl.SSLContext | None = None,
    errors: Sequence[tuple[int, str]] = (),
    bucket: type[Bucket] = Bucket,
) -> Iterator[int]:
    server = ThreadingHTTPServer(
        ("127.0.0.1", port), type("Ours", (bucket,), {"kept": kept, "errors": list(errors)})
    )
    server.handle_error = lambda *arguments: None  # A client may reject the certificate.
    if tls is not None:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


CREDENTIALS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test", "AWS_REGION": "us-east-1"}


@contextmanager
def object_server() -> Iterator[str]:
    """The address of a server that speaks the HTTP API of S3."""
    port = free_port_base(1)
    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    server = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    try:
        endpoint, end = f"http://127.0.0.1:{port}", time.monotonic() + 60
        while True:
            try:
                urllib.request.urlopen(urllib.request.Request(f"{endpoint}/bucket", method="PUT"), timeout=10)
                break
            except OSError:
                if time.monotonic() > end:
                    raise
                time.sleep(0.1)
        yield endpoint
    finally:
        server.terminate()
        server.wait()
