"""Client-side authenticated encryption of a backup store, with AES-256-GCM.

All objects of a store have the same key, or none is encrypted. One unencrypted object records the id of that
key:

    encryption.json     {"format": 1, "cipher": "AES-256-GCM", "key": id}

The first command that writes with a key creates this file. Every command reads it first, so that a wrong or
missing key gives a one-line error and changes nothing.
"""

import hashlib
import json
import os
import re
import secrets
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.extras import install_advice
from shardkv.wire.util.files import sync_parent
from shardkv.wire.util.platform import sync_file
from shardkv.wire.util.text_files import UnreadableText, read_entries
from shardkv_addons.backup.manifest import BackupError, Damaged, Missing, check_hex
from shardkv_addons.backup.stores.store import ObjectInfo, Store, is_backup_object

KEY_ID_FILE = "encryption.json"
FORMAT = 1
CIPHER = "AES-256-GCM"
# Objects with these prefixes may be encrypted.
ENCRYPTED_PREFIXES = ("backups/", "archive/", "chunks/", "accounts/")


class EncryptedStore(Store):
    """Encrypts the objects of another store. Every call may raise WrongKey, Damaged."""

    def __init__(self, inner: Store, key: BackupKey) -> None:
        super().__init__(inner.url)
        self._inner, self._key = inner, key
        self.key_id, self.overhead_bytes = key.id, OVERHEAD_BYTES
        self.foreign = inner.foreign

    def digest(self, content: bytes) -> str:
        return self._key.digest(content)

    async def put(self, name: str, data: bytes) -> None:
        await self._inner.put(name, self._key.seal(name, data))

    async def put_new(self, name: str, data: bytes) -> bool:
        return await self._inner.put_new(name, self._key.seal(name, data))

    async def get(self, name: str) -> bytes:
        return self._key.open(self.url, name, await self._inner.get(name))

    async def delete(self, name: str) -> None:
        await self._inner.delete(name)

    async def delete_some(self, names: Sequence[str]) -> int:
        return await self._inner.delete_some(names)

    def list(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        return self._inner.list(prefix)

    async def directories(self, prefix: str) -> set[str]:
        return await self._inner.directories(prefix)

    async def visit_names(self, prefix: str, visit: Callable[[str], None], offset: str = "") -> None:
        await self._inner.visit_names(prefix, visit, offset)

    async def first_name_after(self, prefix: str, offset: str) -> str:
        return await self._inner.first_name_after(prefix, offset)

    async def sync(self, names: Iterable[str]) -> None:
        await self._inner.sync(names)

    @property
    def plain(self) -> Store:
        return self._inner


async def check_store_key(store: Store, writing: bool) -> None:
    """Check that existing objects have this store's key, or are not encrypted if the store has no key.

    With `writing`, the key's id is recorded if the store is empty. Raises WrongKey, BackupError.
    """
    key_id = await _key_id_of_store(store.plain)
    if key_id is None and store.key_id and writing:
        body = {"format": FORMAT, "cipher": CIPHER, "key": store.key_id}
        if await store.plain.put_new(KEY_ID_FILE, json.dumps(body).encode()):
            return
        key_id = await _key_id_of_store(store.plain)  # Another run has just created it.
    if key_id is None or key_id == store.key_id:
        return
    if not key_id:
        raise WrongKey(
            f"{store.url} has objects that are not encrypted: run the command without --key-file, or choose "
            "another URL"
        )
    given = f"--key-file has key {store.key_id}" if store.key_id else "use its --key-file"
    raise WrongKey(f"{store.url} is encrypted with key {key_id}: {given}")


async def _key_id_of_store(plain: Store) -> str | None:
    """The id of the store's key. Empty if its objects are not encrypted, and None if it has no objects."""
    try:
        data = await plain.get(KEY_ID_FILE)
    except Missing:
        return await _key_id_of_objects(plain)
    try:
        body = parse_json(data, 4096)
        if not isinstance(body, dict) or (body.get("format"), body.get("cipher")) != (FORMAT, CIPHER):
            raise ValueError("this version of shardkv cannot read the file")
        return check_hex(body.get("key"), 2 * ID_BYTES)
    except ValueError as error:
        raise Damaged(f"{plain.url}: {KEY_ID_FILE} is corrupt: {error}") from None


async def _key_id_of_objects(plain: Store) -> str | None:
    """Find the key's id in any object. encryption.json may be lost, and older versions did not write it."""
    async for prefix in _encrypted_directories(plain):
        async for name in _names_in(plain, prefix):
            with suppress(Missing):  # `backup delete` has just removed it.
                return key_id_of(plain.url, name, await plain.get(name)) or ""
    return None


async def _names_in(plain: Store, prefix: str) -> AsyncIterator[str]:
    """Yield the names of a directory's objects. A log may have very many, so its first needs no listing."""
    if prefix.startswith("archive/"):
        first = await plain.first_name_after(prefix, prefix)
        if is_backup_object(first):
            yield first
    async for item in plain.list(prefix):
        yield item.name


async def _encrypted_directories(plain: Store) -> AsyncIterator[str]:
    """Yield `ENCRYPTED_PREFIXES`, but the archive by its logs, because it is too large to be listed at once."""
    for prefix in ENCRYPTED_PREFIXES:
        if prefix != "archive/":
            yield prefix
            continue
        for cluster in sorted(await plain.directories(prefix)):
            for series in sorted(await plain.directories(f"{prefix}{cluster}/")):
                yield f"{prefix}{cluster}/{series}/"


# ---- The key
#
#     key file          one line: shardkv-backup-key-1:<64 hexadecimal digits>
#     encrypted object  magic "SKVB" | version u8 | key id, 8 bytes | nonce, 12 bytes | ciphertext, GCM tag
#
# The 32 random bytes in the key file are not used for encryption directly. HKDF-SHA256 derives three keys from
# them. One encrypts objects. One names chunks, because an unkeyed digest would let an attacker who has some
# content test whether the store contains it. The third is the key's *id*, which is readable in each object and
# reveals nothing about the key.
#
# An object's name and header are its associated data, so an object under another name is rejected. Every object
# has a random nonce of 96 bits, so one key should encrypt at most 2^32 objects (several petabytes).
#
# Limitations: anyone who can read the store sees the names, sizes and times of objects, and so how much has
# changed between two backups. Anyone who can write to the store can delete objects, or restore an older version
# of an object.


KEY_BYTES = 32
KEY_LINE_PREFIX = "shardkv-backup-key-1:"
KEY_LINE = re.compile(r"shardkv-backup-key-(\d+):([0-9a-f]+)")
MAGIC, VERSION = b"SKVB", 1
ID_BYTES, NONCE_BYTES, TAG_BYTES = 8, 12, 16
HEADER_BYTES = len(MAGIC) + 1 + ID_BYTES
OVERHEAD_BYTES = HEADER_BYTES + NONCE_BYTES + TAG_BYTES  # Encryption adds this many bytes to an object.
MISSING_PACKAGE = "encrypted backups need the package cryptography"


class WrongKey(BackupError, kind="WrongKey"):
    """The objects are encrypted with another key, are not encrypted, or need a key that was not given."""


class BackupKey:
    """Encrypts and decrypts objects. Raises BackupError if the package cryptography is missing."""

    def __init__(self, secret: bytes) -> None:
        assert len(secret) == KEY_BYTES, "a key must have 32 bytes"
        try:
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        except ImportError:
            raise BackupError(f"{MISSING_PACKAGE}: {install_advice('backup')}") from None
        self._cipher = AESGCM(_derive_key(secret, b"seal", 32))
        self._naming_key = _derive_key(secret, b"names", 32)
        self.id = _derive_key(secret, b"id", ID_BYTES).hex()

    def digest(self, content: bytes) -> str:
        """The digest that names a chunk with that content. Computing it needs the key."""
        return hashlib.blake2b(content, digest_size=32, key=self._naming_key).hexdigest()

    def seal(self, name: str, data: bytes) -> bytes:
        header = MAGIC + bytes([VERSION]) + bytes.fromhex(self.id)
        nonce = secrets.token_bytes(NONCE_BYTES)
        return header + nonce + self._cipher.encrypt(nonce, data, header + name.encode())

    def open(self, where: str, name: str, sealed: bytes) -> bytes:
        """Decrypt an object. `where` names the store in errors. Raises WrongKey, Damaged."""
        from cryptography.exceptions import InvalidTag

        key_id = key_id_of(where, name, sealed)
        if key_id is None:
            raise WrongKey(f"{where}: {name} is not encrypted: run the command without --key-file")
        if key_id != self.id:
            raise WrongKey(f"{where}: {name} is encrypted with key {key_id}; --key-file has key {self.id}")
        header = sealed[:HEADER_BYTES]
        nonce = sealed[HEADER_BYTES : HEADER_BYTES + NONCE_BYTES]
        try:
            return self._cipher.decrypt(nonce, sealed[HEADER_BYTES + NONCE_BYTES :], header + name.encode())
        except InvalidTag:
            raise Damaged(f"{where}: {name} is corrupt, or is another object under this name") from None


def key_id_of(where: str, name: str, data: bytes) -> str | None:
    """The id of an object's key, or None if the object is not encrypted. Raises Damaged."""
    if not data.startswith(MAGIC):
        return None
    if len(data) < OVERHEAD_BYTES:
        raise Damaged(f"{where}: {name} is corrupt: the object is cut short")
    if data[len(MAGIC)] != VERSION:
        raise Damaged(
            f"{where}: {name} has encryption format {data[len(MAGIC)]}, but this version of shardkv reads "
            f"only {VERSION}"
        )
    return data[len(MAGIC) + 1 : HEADER_BYTES].hex()


def require_unencrypted(where: str, name: str, data: bytes) -> bytes:
    """Return `data` if it is not encrypted. Otherwise raises WrongKey."""
    key_id = key_id_of(where, name, data)
    if key_id is not None:
        raise WrongKey(f"{where}: {name} is encrypted with key {key_id}: use its --key-file")
    return data


def make_key_file(path: Path) -> BackupKey:
    """Create a key in a new file that only its owner can read. Raises BackupError, also if the file exists."""
    secret = secrets.token_bytes(KEY_BYTES)
    key = BackupKey(secret)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    except FileExistsError:
        raise BackupError(
            f"{path} already exists, and is not overwritten, because backups may need its key"
        ) from None
    except OSError as error:
        raise BackupError(f"cannot create {path}: {error.strerror}") from None
    try:
        with os.fdopen(descriptor, "w") as file:
            file.write(f"{KEY_LINE_PREFIX}{secret.hex()}\n")
            file.flush()
            sync_file(file.fileno())
        sync_parent(path)
    except OSError as error:  # The disk may be full, for example. Delete the incomplete file.
        path.unlink(missing_ok=True)
        raise BackupError(f"cannot write {path}: {error.strerror}") from None
    return key


def read_key_file(path: Path) -> BackupKey:
    """Load a backup key. Raises BackupError."""
    try:
        entries = read_entries(path)
    except UnreadableText as error:
        raise BackupError(str(error)) from None
    lines = [line for _, line in entries]
    match = KEY_LINE.fullmatch(lines[0]) if len(lines) == 1 else None
    if match is None:
        has = "" if entries else ": it is empty"
        raise BackupError(f"{path} is not a backup key{has}. `shardkv backup key FILE` creates one")
    key_format, digits = match[1], match[2]
    if key_format != "1":
        raise BackupError(
            f"{path} is a backup key of format {key_format}, but this version of shardkv reads only format 1"
        )
    if len(digits) != 2 * KEY_BYTES:
        raise BackupError(f"{path} is not a backup key: it has {len(digits)} digits, not {2 * KEY_BYTES}")
    return BackupKey(bytes.fromhex(digits))


def _derive_key(secret: bytes, purpose: bytes, size: int) -> bytes:
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    derived: Any = HKDF(SHA256(), size, salt=None, info=b"shardkv backup 1 " + purpose).derive(secret)
    return bytes(derived)
