"""Each new connection of a client uses its TLS files as they are now, or else the last good ones."""

import asyncio
import os
import shlex
import shutil
import ssl
import subprocess
import sys
import threading
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from shardkv.wire.calls import CertificateRejected, ConnectionBroken, HandshakeFailed, certificate_fault
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.security import client_contexts, reloading
from shardkv.wire.security.client_contexts import ClientContexts
from shardkv.wire.security.proxy_tls import ProxyTlsFiles
from shardkv.wire.security.secrets import Secrets
from shardkv.wire.security.tls import BadCertificate, Tls, TlsFiles
from shardkv_addons.resp.proxy import RedisProxy
from tests.helpers.runners import on_a_real_loop
from tests.wire.own_ca import SERVER, new_ca, new_leaf, new_user, revocation_list, write_files
from tests.wire.streams import A, Server

ROOT, SECOND, UNKNOWN = new_ca("root"), new_ca("second"), new_ca("unknown")
INTERMEDIATE = new_ca("intermediate", ROOT)
NODE, OLD, NEW = new_leaf(ROOT), new_user(ROOT, "old"), new_user(ROOT, "new")
WARNING = "cannot use the changed TLS files"


class Scene:
    """A server that trusts ROOT and SECOND, and the contexts of one client."""

    def __init__(self, server, contexts):
        self.server, self.contexts = server, contexts

    def presented(self):
        certificate = self.server.streams[-1]._transport.get_extra_info("peercert")
        return int(certificate["serialNumber"], 16)

    async def uses(self, signed, is_blocking=False):
        """Whether a new connection presents this certificate."""
        dialer = TcpDialer(tls=self.contexts)
        try:
            if is_blocking:
                stream = await dialer.open_blocking(self.server.address)
                serial = self.presented()
                stream.close()
            else:
                await dialer.call(self.server.address, "echo", b"", 10)
                serial = self.presented()
        finally:
            await dialer.close()
        return serial == signed.certificate.serial_number


@pytest.fixture
def serving(tmp_path, monkeypatch):
    # On a busy machine, a dial must not give up on the files.
    set_options(monkeypatch, client_contexts, refresh_timeout_seconds=60)

    @asynccontextmanager
    async def serve(tls, node=NODE):
        server = await Server(A, Secrets(), write_files(tmp_path / "server", [node], [ROOT, SECOND])).open()
        try:
            yield Scene(server, ClientContexts(tls) if isinstance(tls, Tls) else tls)
        finally:
            server.close()
            await asyncio.sleep(0)

    return serve


def set_options(monkeypatch, module, **options):
    monkeypatch.setattr(module, "OPTIONS", replace(module.OPTIONS, **options))


def encrypt(path, signed, key_format=serialization.PrivateFormat.PKCS8):
    encryption = serialization.BestAvailableEncryption(b"password")
    path.write_bytes(signed.key.private_bytes(serialization.Encoding.PEM, key_format, encryption))


@pytest.mark.parametrize("is_blocking", [False, True])
@on_a_real_loop
async def test_a_renewal_needs_only_the_standard_library(serving, tmp_path, monkeypatch, is_blocking):
    async with serving(write_files(tmp_path, [OLD], [ROOT], revocation_list(ROOT))) as scene:
        assert await scene.uses(OLD, is_blocking)
        write_files(tmp_path, [NEW], [ROOT], revocation_list(ROOT))
        for name in [name for name in sys.modules if name.startswith("cryptography")]:
            monkeypatch.setitem(sys.modules, name, None)
        assert await scene.uses(NEW, is_blocking)


@on_a_real_loop
async def test_swapped_links_and_relative_paths_are_followed_after_a_chdir(serving, tmp_path, monkeypatch):
    """This is how Kubernetes updates a mounted secret."""
    monkeypatch.chdir(tmp_path)
    write_files(tmp_path / "first", [OLD], [ROOT])
    os.symlink("first", "..data")
    for name in ("node.pem", "node.key", "ca.pem"):
        os.symlink(f"..data/{name}", name)
    async with serving(Tls("node.pem", "node.key", "ca.pem")) as scene:
        write_files(tmp_path / "second", [NEW], [ROOT])
        os.symlink("second", "..new")
        os.replace("..new", "..data")
        shutil.rmtree("first")
        monkeypatch.chdir("server")  # It has other files of the same names.
        assert await scene.uses(NEW)


def cut(path, length):
    path.write_bytes(path.read_bytes()[:length])


def make_pipe(path):
    path.unlink()
    os.mkfifo(path)


CHAINED = new_user(INTERMEDIATE, "chained")
# Each damages the files [CHAINED, INTERMEDIATE], [SECOND, ROOT, UNKNOWN] and the list of INTERMEDIATE.
DAMAGE = {
    "no certificate": lambda tls: tls.cert.unlink(),
    "empty key": lambda tls: cut(tls.key, 0),
    "empty CA": lambda tls: cut(tls.ca, 0),
    "half a key": lambda tls: cut(tls.key, 100),
    "half a list": lambda tls: cut(tls.crl, 100),
    "chain cut inside a block": lambda tls: cut(tls.cert, -100),
    "chain cut between blocks": lambda tls: cut(tls.cert, len(CHAINED.pem)),
    "CA cut inside a block": lambda tls: cut(tls.ca, -100),
    "CA cut inside a first line": lambda tls: cut(tls.ca, len(SECOND.pem + ROOT.pem) + 8),
    "CA cut inside a last line": lambda tls: cut(tls.ca, -4),
    "CA cut between blocks": lambda tls: cut(tls.ca, len(SECOND.pem)),
    "another key": lambda tls: tls.cert.write_bytes(NEW.pem),
    "encrypted key": lambda tls: encrypt(tls.key, CHAINED),
    "pipe": lambda tls: make_pipe(tls.key),
    "expired list": lambda tls: tls.crl.write_bytes(revocation_list(INTERMEDIATE, days=-1)),
    "foreign list": lambda tls: tls.crl.write_bytes(revocation_list(UNKNOWN)),
}


@pytest.mark.costly
@pytest.mark.parametrize("damage", DAMAGE)
@on_a_real_loop
async def test_damaged_files_are_not_used_and_cause_one_warning(serving, tmp_path, caplog, monkeypatch, damage):
    set_options(monkeypatch, reloading, retry_seconds=0)

    def renew():
        lists = revocation_list(INTERMEDIATE) + (b"" if "list" in damage else revocation_list(ROOT))
        return write_files(tmp_path, [CHAINED, INTERMEDIATE], [SECOND, ROOT, UNKNOWN], lists)

    async with serving(write_files(tmp_path, [OLD], [ROOT], revocation_list(ROOT))) as scene:
        DAMAGE[damage](renew())
        assert await scene.uses(OLD) and await scene.uses(OLD)
        assert caplog.text.count(WARNING) == 1
        write_files(tmp_path, [NEW], [ROOT], revocation_list(ROOT))
        assert await scene.uses(NEW)


@on_a_real_loop
async def test_a_chain_is_used_once_it_is_complete(serving, tmp_path):
    async with serving(write_files(tmp_path, [OLD], [ROOT])) as scene:
        tls = write_files(tmp_path, [CHAINED], [ROOT])
        assert await scene.uses(OLD)
        with tls.cert.open("ab") as file:
            file.write(INTERMEDIATE.pem.rstrip())  # The last line break is optional.
        assert await scene.uses(CHAINED)


@pytest.mark.costly
@pytest.mark.parametrize("issuer", [ROOT, SECOND], ids=["own issuer", "only the servers' issuer"])
@pytest.mark.parametrize("flaw", [{"days": -0.01}, {"begins": 0.01}, {"usages": [SERVER]}], ids=str)
@on_a_real_loop
async def test_an_invalid_certificate_is_not_used(serving, tmp_path, caplog, issuer, flaw):
    old, new = new_user(issuer, "old"), new_user(issuer, "new")
    async with serving(write_files(tmp_path, [old], [ROOT])) as scene:
        tls = write_files(tmp_path, [new_user(issuer, "bad", **flaw)], [ROOT])
        assert await scene.uses(old)
        assert WARNING in caplog.text and str(tls.cert) in caplog.text
        write_files(tmp_path, [new], [ROOT])
        assert await scene.uses(new)


@on_a_real_loop
async def test_a_client_that_starts_with_an_expired_certificate_recovers(serving, tmp_path):
    async with serving(write_files(tmp_path, [new_user(ROOT, "app", days=-0.01)], [ROOT])) as scene:
        with pytest.raises(CertificateRejected):
            await scene.uses(OLD)
        write_files(tmp_path, [NEW], [ROOT])
        assert await scene.uses(NEW)


@pytest.mark.costly
@on_a_real_loop
async def test_a_certificate_of_an_unlisted_ca_is_used_once_the_old_one_is_rejected(
    serving, tmp_path, monkeypatch
):
    set_options(monkeypatch, reloading, retry_seconds=0)
    set_options(monkeypatch, client_contexts, rejection_seconds=60)
    old, new = new_user(UNKNOWN, "old"), new_user(SECOND, "new")
    async with serving(write_files(tmp_path, [old], [ROOT, UNKNOWN])) as scene:
        write_files(tmp_path, [new], [ROOT, UNKNOWN])
        with pytest.raises(CertificateRejected):
            await scene.uses(new)
        assert await scene.uses(new)


@pytest.mark.parametrize(
    ("node", "fault"),
    [
        (new_leaf(ROOT, begins=-2, days=-1), "has expired"),
        (new_leaf(ROOT, begins=1), "is not yet valid"),
        (new_leaf(ROOT, hosts=("other",)), "is not valid for '127.0.0.1'"),
        (new_leaf(UNKNOWN), ""),
    ],
)
@on_a_real_loop
async def test_the_error_of_a_handshake_shows_whether_the_server_needs_a_new_certificate(tmp_path, node, fault):
    files = write_files(tmp_path / "server", [node], [ROOT])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # Our own servers do not start with such files.
    context.load_cert_chain(files.cert, files.key)
    dialer = TcpDialer(tls=ClientContexts(write_files(tmp_path, [OLD], [ROOT])))
    async with await asyncio.get_running_loop().create_server(
        asyncio.Protocol, "127.0.0.1", 0, ssl=context
    ) as server:
        with pytest.raises(HandshakeFailed) as failed:
            await dialer.call(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", "echo", b"", 10)
    await dialer.close()
    assert certificate_fault(str(failed.value)) == fault


@on_a_real_loop
async def test_a_ca_is_added_at_once_and_the_last_one_is_removed_after_a_delay(serving, tmp_path, monkeypatch):
    set_options(monkeypatch, reloading, retry_seconds=0)
    async with serving(write_files(tmp_path, [OLD], [ROOT]), new_leaf(SECOND)) as scene:
        with pytest.raises(HandshakeFailed, match="certificate verify failed"):
            await scene.uses(OLD)
        tls = write_files(tmp_path, [OLD], [ROOT, SECOND])
        assert await scene.uses(OLD)
        cut(tls.ca, len(ROOT.pem))
        written_at = tls.ca.stat().st_ctime
        monkeypatch.setattr(reloading.time, "time", lambda: written_at + 9)
        assert await scene.uses(OLD)
        monkeypatch.setattr(reloading.time, "time", lambda: written_at + 11)
        with pytest.raises(HandshakeFailed, match="certificate verify failed"):
            await scene.uses(OLD)


@pytest.mark.parametrize("also_revoked", [(), (OLD,)], ids=["server", "server and client"])
@on_a_real_loop
async def test_a_new_revocation_list_rejects_a_server(serving, tmp_path, also_revoked):
    async with serving(write_files(tmp_path, [OLD], [ROOT], revocation_list(ROOT))) as scene:
        write_files(tmp_path, [OLD], [ROOT], revocation_list(ROOT, NODE, *also_revoked))
        with pytest.raises(HandshakeFailed, match="revoked"):
            await scene.uses(OLD)


@on_a_real_loop
async def test_a_revoked_certificate_does_not_replace_a_valid_one(serving, tmp_path):
    async with serving(write_files(tmp_path, [OLD], [ROOT], revocation_list(ROOT, NEW))) as scene:
        write_files(tmp_path, [NEW], [ROOT], revocation_list(ROOT, NEW))
        assert await scene.uses(OLD)


@pytest.mark.parametrize(("resolution", "is_noticed"), [(60, True), (0, False)])
@on_a_real_loop
async def test_only_young_files_are_read_although_their_stamps_are_the_same(
    serving, tmp_path, monkeypatch, resolution, is_noticed
):
    set_options(monkeypatch, reloading, timestamp_resolution_seconds=resolution)
    tls = write_files(tmp_path, [OLD], [ROOT])
    stamp = reloading._stamp_of(tls.cert)
    monkeypatch.setattr(reloading, "_stamp_of", lambda path: stamp)
    async with serving(tls) as scene:
        write_files(tmp_path, [NEW], [ROOT])
        assert await scene.uses(NEW if is_noticed else OLD)


@pytest.mark.parametrize(("retry_seconds", "expected"), [(0, NEW), (60, OLD)], ids=["due", "not due"])
@on_a_real_loop
async def test_unchanged_files_are_tried_again_after_a_passing_error(
    serving, tmp_path, monkeypatch, retry_seconds, expected
):
    def fail(path):
        raise OSError(24, "Too many open files")

    set_options(monkeypatch, reloading, retry_seconds=retry_seconds)
    async with serving(write_files(tmp_path, [OLD], [ROOT])) as scene:
        write_files(tmp_path, [NEW], [ROOT])
        with monkeypatch.context() as patch:
            patch.setattr(Path, "read_bytes", fail)
            assert await scene.uses(OLD)
        assert await scene.uses(expected)


@on_a_real_loop
async def test_files_that_change_during_their_check_are_not_used(serving, tmp_path, monkeypatch):
    def change_files(tls):
        write_files(tmp_path, [NEW], [ROOT])

    async with serving(write_files(tmp_path, [OLD], [ROOT])) as scene:
        write_files(tmp_path, [new_user(ROOT, "expired", days=-0.01)], [ROOT])
        monkeypatch.setattr(client_contexts, "client_defect", change_files)
        assert await scene.uses(OLD)
        assert await scene.uses(NEW)


@on_a_real_loop
async def test_a_hanging_file_system_blocks_one_thread_and_no_connection(serving, tmp_path, monkeypatch):
    released, threads = threading.Event(), set()

    def hang(path):
        threads.add(threading.get_ident())
        released.wait()
        return reloading._Stamp()

    async with serving(write_files(tmp_path, [OLD], [ROOT])) as scene:
        set_options(monkeypatch, client_contexts, refresh_timeout_seconds=0.01)
        monkeypatch.setattr(reloading, "_stamp_of", hang)
        try:
            assert await scene.uses(OLD) and await scene.uses(OLD)
            assert len(threads) == 1
        finally:
            released.set()


@pytest.mark.skipif(sys.platform != "linux", reason="it needs /dev/fd")
@on_a_real_loop
async def test_a_key_from_a_pipe_is_read_once(serving, tmp_path, caplog):
    """The shell passes such a file for `--tls-key <(command)`."""
    tls = write_files(tmp_path, [OLD], [ROOT])
    reader, writer = os.pipe()
    os.write(writer, tls.key.read_bytes())
    os.close(writer)
    async with serving(Tls(tls.cert, f"/dev/fd/{reader}", tls.ca)) as scene:
        os.close(reader)
        assert await scene.uses(OLD) and WARNING not in caplog.text


@on_a_real_loop
async def test_a_client_dials_again_at_once_after_the_server_has_closed_its_stream(serving, tmp_path):
    async with serving(write_files(tmp_path, [OLD], [ROOT])) as scene:
        dialer, server = TcpDialer(tls=scene.contexts), scene.server
        await dialer.call(server.address, "echo", b"", 10)
        dialer._connection(server.address)._stream.welcomed_at -= 1
        write_files(tmp_path, [NEW], [ROOT])
        server.streams[0].abort()
        with pytest.raises(ConnectionBroken):
            await dialer.call(server.address, "slow", b"", 10)
        await dialer.call(server.address, "echo", b"", 10)
        assert scene.presented() == NEW.certificate.serial_number
        await dialer.close()


@on_a_real_loop
async def test_a_redis_proxy_dials_with_a_renewed_certificate_but_never_with_a_users(serving, tmp_path):
    old, new = (new_leaf(ROOT, name="", uri=None) for _ in range(2))
    files = ProxyTlsFiles(write_files(tmp_path, [old], [ROOT]))
    async with serving(files) as scene:
        write_files(tmp_path, [new_leaf(ROOT, name="root", uri=None)], [ROOT])
        assert await scene.uses(old) and "the user 'root'" in files.problem
        write_files(tmp_path, [new], [ROOT])
        assert await scene.uses(new)


@on_a_real_loop
async def test_a_redis_proxy_presents_a_renewed_certificate_at_once(serving, tmp_path):
    old, new = (new_leaf(ROOT, name="", uri=None) for _ in range(2))
    tls = write_files(tmp_path, [old], [ROOT])
    async with serving(tls) as scene:
        proxy = RedisProxy([scene.server.address], 1.0, certificates=ProxyTlsFiles(tls))
        await proxy.open("127.0.0.1", 0)
        write_files(tmp_path, [new], [ROOT])
        presented = await asyncio.to_thread(ssl.get_server_certificate, ("127.0.0.1", proxy.port))
        await proxy.close()
    assert presented.encode() == new.pem


@pytest.mark.parametrize("load", [TlsFiles, ClientContexts, Tls.browsers])
@pytest.mark.parametrize(
    "key_format", [serialization.PrivateFormat.PKCS8, serialization.PrivateFormat.TraditionalOpenSSL]
)
def test_an_encrypted_key_is_rejected_without_a_prompt(tmp_path, capfd, load, key_format):
    tls = write_files(tmp_path, [NODE], [ROOT])
    encrypt(tls.key, NODE, key_format)
    with pytest.raises(BadCertificate, match="it is encrypted, and must be decrypted"):
        load(tls)
    assert capfd.readouterr() == ("", "")


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("openssl"), reason="it needs `openssl`")
def test_the_advised_command_decrypts_a_key(tmp_path):
    tls = write_files(tmp_path / "a name with spaces", [NODE], [ROOT])
    encrypt(tls.key, NODE)
    with pytest.raises(BadCertificate) as raised:
        tls.client()
    command = shlex.split(str(raised.value).split("`")[1])
    subprocess.run([*command, "-passin", "pass:password"], cwd=tmp_path, check=True)
    Tls(tls.cert, tmp_path / "decrypted.key", tls.ca).client()


def test_a_new_client_does_no_handshake_in_memory(tmp_path, monkeypatch):
    """It would take several times as long as loading the files."""
    monkeypatch.delattr(ssl.SSLObject, "do_handshake")
    ClientContexts(write_files(tmp_path, [OLD], [ROOT]))


@on_a_real_loop
async def test_an_unexpected_error_in_a_check_is_reported_once_and_retried(
    serving, tmp_path, monkeypatch, caplog
):
    def fail(tls):
        raise TypeError("a surprise")

    set_options(monkeypatch, reloading, retry_seconds=0)
    async with serving(write_files(tmp_path, [OLD], [ROOT])) as scene:
        write_files(tmp_path, [NEW], [ROOT])
        with monkeypatch.context() as patch:
            patch.setattr(client_contexts, "client_defect", fail)
            assert await scene.uses(OLD) and await scene.uses(OLD)
        (warning,) = caplog.messages
        assert WARNING in warning and "a surprise" in warning
        assert await scene.uses(NEW)


@on_a_real_loop
async def test_a_check_continues_after_its_dial_is_cancelled(serving, tmp_path):
    async with serving(write_files(tmp_path, [OLD], [ROOT])) as scene:
        write_files(tmp_path, [NEW], [ROOT])
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await scene.contexts.refresh()
        assert await scene.uses(NEW)


def test_relative_paths_in_a_deleted_directory_are_bad_certificates(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    with pytest.raises(BadCertificate, match="No such file"):
        ClientContexts(Tls("node.pem", "node.key", "../missing.pem"))
