"""Which lines of a secret file are secrets, which of them are guessable, and how the file is kept."""

import base64
import errno
import os
import stat
import string
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random

import pytest

from shardkv.wire.security.secret_rotation import Step, secrets_after
from shardkv.wire.security.secrets import Secrets, parse_secret_file
from shardkv_addons.backup.stores.encryption import make_key_file
from shardkv_ops.process.secret_file import WATCH_SECONDS, fresh_secret, read_secrets, write_secrets

PASSPHRASE = "gravel unicorn pastry lantern oblige thunder mosaic"
STARTS_LIKE_A_COMMENT = "#q7Lw!9z$Tn4&Vb2^Xe8*Rk5"
NOTES = (
    "production-cluster-secret",
    "https://wiki.example/secrets",
    "https://vault.example.com/ui/vault/secrets/kv/show/shardkv/prod",
    "arn:aws:secretsmanager:us-east-1:123456789012:secret:shardkv",
    "/var/lib/kubelet/pods/shardkv/volumes/kubernetes.io~secret/shardkv",
    "/etc/shardkv/secret.old",
    "rotated_2026-12-25T18:54:19Z",
    "ops@example.com,2026-01-05",
    "-----BEGIN SECRET-----",
    "this is the secret of our production cluster",
)


def strong_files(rng: Random) -> Iterator[str]:
    """What common tools write into a file."""
    for size in (16, 24, 32, 60, 64, 128):
        yield base64.encodebytes(rng.randbytes(size)).decode()
    yield rng.randbytes(16).hex()
    yield str(uuid.UUID(bytes=rng.randbytes(16)))
    for length in (24, 40, 600):
        yield "".join(rng.choices(string.ascii_letters + string.digits + string.punctuation, k=length))


@pytest.mark.costly
def test_a_strong_secret_of_0_2_is_accepted_without_a_warning() -> None:
    """0.2 logged in with the first line, whatever it held."""
    rng = Random(1)
    files = [text for _ in range(100) for text in strong_files(rng)]
    for text in (*files, PASSPHRASE, STARTS_LIKE_A_COMMENT, "пароль-7Qж2Ыx9щK4фZ8юT3"):
        found = parse_secret_file(text)
        assert found[0] == text.splitlines()[0]
        assert not Secrets(found).any_guessable, text


def test_twelve_random_bytes_are_accepted_even_if_they_spell_words() -> None:
    rng = Random(1)
    encoders = (base64.b64encode, base64.urlsafe_b64encode)
    lines = [encode(rng.randbytes(12)).decode() for _ in range(500) for encode in encoders]
    assert any(Secrets([line]).any_guessable for line in lines)
    for line in lines:
        assert parse_secret_file(f"{line}\n") == [line]


def test_twenty_random_lowercase_letters_and_digits_are_accepted() -> None:
    rng = Random(1)
    for _ in range(500):
        secret = "".join(rng.choices("abcdefghijklmnopqrstuvwxyz0123456789", k=20))
        assert parse_secret_file(secret) == [secret]


def test_the_short_end_of_wrapped_base64_is_no_secret() -> None:
    first, end = base64.encodebytes(Random(1).randbytes(60)).decode().split()
    assert parse_secret_file(f"{first}\n{end}\n") == [first]


@pytest.mark.parametrize("note", NOTES)
def test_a_note_beside_a_secret_does_not_open_the_cluster(note: str) -> None:
    for lines in ([note, fresh_secret()], [fresh_secret(), note]):
        with pytest.raises(ValueError, match=f"line {lines.index(note) + 1} is not a secret"):
            parse_secret_file("\n".join(lines))


@pytest.mark.parametrize("text", ["x", "hunter2", "a" * 20, "# put the secret here", f"#{'Zx81kQ' * 7}="])
def test_a_weak_line_or_a_comment_is_no_secret_even_alone(text: str) -> None:
    with pytest.raises(ValueError, match=r"not a secret|no secret"):
        parse_secret_file(text)


@pytest.mark.parametrize(
    "text", ["${SHARDKV_SECRET}", "$SHARDKV_SECRET", "{{ vault_shardkv_secret }}", "Change-Me-Please"]
)
def test_a_placeholder_is_no_secret(text: str) -> None:
    with pytest.raises(ValueError, match="not a secret"):
        parse_secret_file(text)


@pytest.mark.parametrize(
    "secret", ["a" * 32, "0f" * 32, "changeme" * 4, "0123456789" * 4, string.ascii_letters]
)
def test_a_guessable_secret_of_0_3_still_works_and_is_reported(secret: str) -> None:
    secrets = Secrets(parse_secret_file(f"{fresh_secret()}\n{secret}\n"))
    assert secret in secrets and secrets.any_guessable
    secrets.replace([fresh_secret()])
    assert not secrets.any_guessable


@pytest.mark.parametrize("old", [PASSPHRASE, STARTS_LIKE_A_COMMENT, "k3Jd8sLq0Zm4Xv7B"])
def test_the_file_is_readable_at_each_step_of_a_renewal(old: str, tmp_path: Path) -> None:
    file, fresh = tmp_path / "secret", fresh_secret()
    file.write_text(old)
    for step in Step:
        wanted = secrets_after(step, read_secrets(file), fresh)
        write_secrets(file, wanted)
        assert read_secrets(file) == wanted
    assert file.read_text() == f"{fresh}\n"


@pytest.mark.parametrize("write", [lambda path: write_secrets(path, [fresh_secret()]), make_key_file])
def test_the_name_of_a_new_secret_is_synced(
    write: Callable[[Path], object], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, synced = tmp_path / "secret", []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append((os.fstat(fd).st_ino, file.exists())))
    write(file)
    assert synced[0][0] == file.stat().st_ino
    assert synced[-1] == (tmp_path.stat().st_ino, True)


def test_a_file_system_that_cannot_sync_directories_is_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fsync(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(failure, os.strerror(failure))

    monkeypatch.setattr(os, "fsync", fsync)
    failure, secrets = errno.EINVAL, [fresh_secret()]
    write_secrets(tmp_path / "secret", secrets)
    assert read_secrets(tmp_path / "secret") == secrets
    failure = errno.EIO
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        write_secrets(tmp_path / "secret", secrets)


def test_the_file_is_read_within_the_documented_five_seconds() -> None:
    assert WATCH_SECONDS < 5
