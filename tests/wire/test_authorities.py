"""Changing the CA of a cluster that has revocation lists."""

import asyncio
import ssl
from contextlib import suppress
from pathlib import Path

import pytest
from cryptography import x509

from shardkv.wire.security.auth import NodeName
from shardkv.wire.security.tls import BadCertificate, Tls, TlsFiles
from shardkv_ops.process import certificates
from shardkv_ops.process.certificates import Authority
from tests.wire.certificates import serial_of, write_revocations


def create(directory: Path) -> Path:
    """A CA with a certificate for a process, one for a user, and a revoked one."""
    authority = Authority(directory)
    authority.for_process(NodeName("cluster"), ["localhost"], directory / "node")
    for user in ("app", "thief"):
        authority.for_user(user, directory / user)
    write_revocations(directory / "crl.pem", directory, serial_of(directory / "thief.pem"))
    return directory


def publish(to: Path, *authorities: Path) -> None:
    for name in ("ca.pem", "crl.pem"):
        (to / name).write_text("".join((each / name).read_text() for each in authorities))


def accepts(server: ssl.SSLContext, client: Tls) -> bool:
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client.client().wrap_bio(down, up, server_hostname="localhost"), server.wrap_bio(up, down, True)
    try:
        for end in ends * 2:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return bool(ends[1].getpeercert())


def files_of(authority: Path, name: str, published: Path) -> Tls:
    return Tls(
        authority / f"{name}.pem", authority / f"{name}.key", published / "ca.pem", published / "crl.pem"
    )


@pytest.fixture
def name_of_0_3(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Until this patch is undone, all CAs get the same name."""
    name = certificates._name

    def shared(text: str) -> x509.Name:
        return name(certificates.AUTHORITY_NAME if text.startswith(certificates.AUTHORITY_NAME) else text)

    monkeypatch.setattr(certificates, "_name", shared)
    return monkeypatch


@pytest.mark.costly
@pytest.mark.parametrize("first_is_of_0_3", [True, False])
def test_two_authorities_and_their_lists_work_side_by_side(
    first_is_of_0_3: bool, name_of_0_3: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    if not first_is_of_0_3:
        name_of_0_3.undo()
    old = create(tmp_path / "old")
    name_of_0_3.undo()
    Authority(old).for_user("late", old / "late")  # An existing CA signs with the name that it has.
    new = create(tmp_path / "new")
    publish(tmp_path, old, new)
    for authority in (old, new):
        server = files_of(authority, "node", tmp_path).server()
        assert accepts(server, files_of(old, "late", tmp_path))
        for issuer in (old, new):
            assert accepts(server, files_of(issuer, "app", tmp_path))
            assert not accepts(server, files_of(issuer, "thief", tmp_path))


def test_a_process_keeps_its_files_if_the_new_lists_are_ambiguous(
    name_of_0_3: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    old, new = create(tmp_path / "old"), create(tmp_path / "new")
    publish(tmp_path, old)
    files = TlsFiles(files_of(old, "node", tmp_path))
    publish(tmp_path, new, old)
    asyncio.run(files.reload_if_changed())
    assert "cannot be told apart" in files.problem
    assert accepts(files.server(), files_of(old, "app", old))


def test_a_key_of_another_authority_signs_nothing(tmp_path: Path) -> None:
    old, new = create(tmp_path / "old"), create(tmp_path / "new")
    (old / "ca.key").write_bytes((new / "ca.key").read_bytes())
    with pytest.raises(BadCertificate, match="is not the key of any certificate"):
        Authority(old).for_user("late", old / "late")
