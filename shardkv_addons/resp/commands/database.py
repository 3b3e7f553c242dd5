"""Redis's numbered databases. Each is the set of keys that share a prefix such as `redis/0/`."""

from shardkv_addons.resp.commands.numbers import parse_integer
from shardkv_addons.resp.replies import CommandError

MAX_DATABASES = 1 << 16


class KeyPrefix(bytes):
    """The prefix of one database's keys. It remembers `root`, the part that all databases have in common."""

    root: bytes
    number: int

    def __new__(cls, root: bytes, number: int) -> KeyPrefix:
        prefix = super().__new__(cls, b"%b%d/" % (root, number))
        prefix.root, prefix.number = root, number
        return prefix


def select(current: bytes, number: bytes) -> KeyPrefix:
    """The prefix of the database that a client names by `number`. Raises CommandError."""
    if not 0 <= (index := parse_integer(number)) < MAX_DATABASES:
        raise CommandError("ERR DB index is out of range")
    return KeyPrefix(current.root if isinstance(current, KeyPrefix) else b"", index)
