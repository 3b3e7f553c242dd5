"""Keeps a cluster's revocations in the directory of its CA, so that they outlive the cluster.

A new node has no other source for them before it has joined, and a backup lacks the latest ones. So the
directory has them in `revoked.json`, from which `restore` takes them. Each certificate file of a server in that
directory also lists their ids (`wire/security/tls.py`), so they reach the machine together with that file.
"""

import json
from collections.abc import Iterable
from pathlib import Path

from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.access.accounts import describe_revocation
from shardkv.wire.security.tls import REVOKED_PREFIX, BadCertificate
from shardkv.wire.util.files import replace_file

RECORDS = "issued"  # The subdirectory with a copy of each certificate.
REVOKED = "revoked.json"


def directories_near(paths: Iterable[Path]) -> list[Path]:
    """The directories of `shardkv certs` that are among these paths, or have them at the top or in a folder."""
    near = {each for path in map(Path.resolve, paths) for each in (path, *path.parents[:2])}
    return sorted(each for each in near if (each / RECORDS).is_dir() or (each / REVOKED).exists())


def read_revocations(directory: Path) -> list[pb.Revocation]:
    """Raises BadCertificate, OSError."""
    file = directory / REVOKED
    try:
        return [from_description(each) for each in json.loads(file.read_bytes())]
    except FileNotFoundError:
        return []
    except ValueError, TypeError, KeyError:
        raise BadCertificate(f"{file} is corrupt: delete it, and repeat any `shardkv admin revoke`") from None


def from_description(described: dict[str, str]) -> pb.Revocation:
    """The inverse of `describe_revocation`."""
    id, serial, issuer, user, host = (described[name] for name in ("id", "serial", "issuer", "user", "host"))
    return pb.Revocation(id=bytes.fromhex(id), serial=serial, issuer=issuer, user=user, host=host)


def record_revocations(directory: Path, revoked: Iterable[pb.Revocation]) -> None:
    """Add to the directory's revocations, and update its nodes' folders. Raises BadCertificate, OSError."""
    by_id = {each.id: each for each in (*read_revocations(directory), *revoked)}
    if not by_id:
        return
    described = [describe_revocation(by_id[id]) for id in sorted(by_id)]
    replace_file(directory / REVOKED, json.dumps(described, indent=1).encode(), 0o644)
    for file in (*directory.glob("node.pem"), *directory.glob("*/node.pem")):
        replace_file(file, with_revocations(file.read_bytes(), by_id.values()), 0o644)


def with_revocations(pem: bytes, revoked: Iterable[pb.Revocation]) -> bytes:
    """A certificate file that also lists these revocations. Programs ignore the text outside of PEM blocks."""
    lines = [*pem.splitlines(), *(REVOKED_PREFIX + each.id.hex().encode() for each in revoked)]
    listed = {line for line in lines if line.startswith(REVOKED_PREFIX)}
    return b"\n".join([*(line for line in lines if line not in listed), *sorted(listed), b""])
