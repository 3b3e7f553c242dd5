"""Object stores that are temporarily unreachable, lack a feature, or are misconfigured. All of them listen on
loopback.
"""

import asyncio
import ssl
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from shardkv.wire.security.auth import NodeName
from shardkv_addons.backup.manifest import BackupError, Missing
from shardkv_addons.backup.stores.open import open_store
from shardkv_addons.backup.stores.store import Store
from shardkv_ops.process.certificates import Authority
from tests.addons.backup.object_servers import NAMES, serving
from tests.addons.backup.s3_stores import (
    patient,  # noqa: F401
    store_at,
)

pytestmark = pytest.mark.versions


def test_a_store_without_bulk_deletes_is_enough() -> None:
    async def scenario(store: Store) -> None:
        for name in NAMES:
            await store.put(name, name.encode())
        assert await store.get(NAMES[1]) == NAMES[1].encode()
        await store.delete(NAMES[0])
        with pytest.raises(Missing):
            await store.get(NAMES[0])
        assert [item.name async for item in store.list("chunks/")] == NAMES[1:]

    with serving({}) as port:
        asyncio.run(scenario(store_at(port)))


def test_a_backup_waits_for_a_store_that_has_replied_before() -> None:
    kept, reasons = dict[str, bytes](), list[str]()
    back = threading.Event()

    def serve_until(done: Callable[[], object], port: int = 0) -> int:
        with serving(kept, port) as found:
            done()
        return found

    async def scenario(store: Store, port: int) -> None:
        with serving(kept, port):
            await store.put(NAMES[0], b"before")

        def again(why: str) -> None:
            reasons.append(why)
            threading.Thread(target=serve_until, args=(lambda: back.wait(60), port)).start()

        store.on_wait = again
        await store.put(NAMES[1], b"after")
        back.set()

    port = serve_until(lambda: None)
    asyncio.run(scenario(store_at(port), port))
    assert set(kept.values()) == {b"before", b"after"}
    assert len(reasons) == 1 and "onnection refused" in reasons[0], reasons


@pytest.mark.costly
@pytest.mark.parametrize(
    "error",
    [
        (429, "TooManyRequests"),
        (408, ""),
        (400, "RequestTimeout"),
        (503, "SlowDown"),
        (409, "ConditionalRequestConflict"),
    ],
)
def test_a_request_is_retried_after_a_retriable_error(error: tuple[int, str]) -> None:
    """This holds for the very first request too."""
    kept, waits = dict[str, bytes](), list[str]()
    with serving(kept, errors=[error] * 3) as port:
        store = store_at(port)
        store.on_wait = waits.append
        assert asyncio.run(store.put_new(NAMES[0], b"data"))
    assert list(kept.values()) == [b"data"] and len(waits) == 1


@pytest.mark.parametrize("error", [(400, "InvalidArgument"), (403, "AccessDenied")])
def test_any_other_client_error_is_final(error: tuple[int, str]) -> None:
    with serving({}, errors=[error]) as port, pytest.raises(BackupError, match=error[1]):
        asyncio.run(store_at(port).put(NAMES[0], b""))


def test_an_error_names_its_cause_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving({}) as port:
        pass
    with pytest.raises(BackupError, match=rf"127.0.0.1:{port}: Connection refused") as refused:
        asyncio.run(store_at(port).put(NAMES[0], b""))
    assert "\n" not in str(refused.value)

    async def look(store: Store) -> None:
        [item async for item in store.list("backups/")]

    with (
        serving({}) as port,
        pytest.raises(BackupError, match=rf"listed: .*:{port}: The bucket does not exist$"),
    ):
        asyncio.run(look(open_store("s3://none/place", f"http://127.0.0.1:{port}", "us-east-1")))


@pytest.mark.costly
def test_a_certificate_of_an_unknown_authority_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    authority.for_process(NodeName("store"), ["127.0.0.1"], tmp_path / "store")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "store.pem", tmp_path / "store.key")
    with serving({}, tls=context) as port:
        with pytest.raises(BackupError, match=r"certificate is not trusted \(UnknownIssuer\): SSL_CERT_FILE"):
            asyncio.run(store_at(port, "https").put(NAMES[0], b""))
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.certificate))
        asyncio.run(store_at(port, "https").put(NAMES[0], b""))
