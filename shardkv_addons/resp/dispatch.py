"""The dispatch table of the Redis commands on keys. The commands on the connection are in `session.py`."""

from collections.abc import Callable
from functools import partial

from shardkv_addons.resp.commands import expiration, keys, keyspace, scripts, strings
from shardkv_addons.resp.commands.unsupported import unsupported_error, wrong_argument_count
from shardkv_addons.resp.parser import Command
from shardkv_addons.resp.replies import CommandError
from shardkv_addons.resp.work import TransactionalWork, type_of

Work = TransactionalWork | keyspace.RangeWork
# Builds a command's work from its arguments and the key prefix of its database.
WorkBuilder = Callable[[list[bytes], bytes], Work]


def _ttl_in(unit: bytes) -> WorkBuilder:
    return partial(keys.inspect, to_reply=partial(expiration.format_ttl, unit=unit))


ANY_NUMBER = 1 << 30
# Each command has its minimum and maximum number of arguments, and the function that builds its work.
COMMANDS: dict[bytes, tuple[int, int, WorkBuilder]] = {
    b"GET": (1, 1, strings.get_command),
    b"SET": (2, ANY_NUMBER, strings.set_command),
    b"SETEX": (3, 3, partial(strings.setex, unit=b"EX", name="setex")),
    b"PSETEX": (3, 3, partial(strings.setex, unit=b"PX", name="psetex")),
    b"SETNX": (2, 2, strings.setnx),
    b"INCR": (1, 1, partial(strings.incr, sign=1)),
    b"DECR": (1, 1, partial(strings.incr, sign=-1)),
    b"INCRBY": (2, 2, partial(strings.incr, sign=1)),
    b"DECRBY": (2, 2, partial(strings.incr, sign=-1)),
    b"INCRBYFLOAT": (2, 2, strings.incrbyfloat),
    b"STRLEN": (1, 1, strings.strlen),
    b"GETRANGE": (3, 3, strings.getrange),
    b"SETRANGE": (3, 3, strings.setrange),
    b"GETSET": (2, 2, strings.getset),
    b"GETDEL": (1, 1, strings.getdel),
    b"GETEX": (1, ANY_NUMBER, strings.getex),
    b"APPEND": (2, 2, strings.append_command),
    b"MSET": (2, ANY_NUMBER, strings.mset),
    b"MSETNX": (2, ANY_NUMBER, strings.msetnx),
    b"MGET": (1, ANY_NUMBER, strings.mget),
    b"TTL": (1, 1, _ttl_in(b"EX")),
    b"PTTL": (1, 1, _ttl_in(b"PX")),
    b"EXPIRETIME": (1, 1, _ttl_in(b"EXAT")),
    b"PEXPIRETIME": (1, 1, _ttl_in(b"PXAT")),
    b"EXPIRE": (2, ANY_NUMBER, partial(expiration.expire_command, unit=b"EX", name="expire")),
    b"PEXPIRE": (2, ANY_NUMBER, partial(expiration.expire_command, unit=b"PX", name="pexpire")),
    b"EXPIREAT": (2, ANY_NUMBER, partial(expiration.expire_command, unit=b"EXAT", name="expireat")),
    b"PEXPIREAT": (2, ANY_NUMBER, partial(expiration.expire_command, unit=b"PXAT", name="pexpireat")),
    b"PERSIST": (1, 1, expiration.persist),
    b"TYPE": (1, 1, partial(keys.inspect, to_reply=type_of)),
    b"DEL": (1, ANY_NUMBER, keys.del_command),
    b"UNLINK": (1, ANY_NUMBER, keys.del_command),
    b"EXISTS": (1, ANY_NUMBER, keys.exists),
    b"TOUCH": (1, ANY_NUMBER, keys.exists),
    b"RENAME": (2, 2, partial(keys.rename, replaces=True)),
    b"RENAMENX": (2, 2, partial(keys.rename, replaces=False)),
    b"COPY": (2, ANY_NUMBER, keys.copy),
    b"DBSIZE": (0, 0, keyspace.dbsize),
    b"FLUSHDB": (0, ANY_NUMBER, keyspace.flushdb),
    b"KEYS": (1, 1, keyspace.keys),
    b"SCAN": (1, ANY_NUMBER, keyspace.scan),
    b"EVAL": (2, ANY_NUMBER, scripts.evaluate),
    b"EVALSHA": (2, ANY_NUMBER, scripts.evaluate_loaded),
}
# As with Redis's ACLs, a read-only user is denied all other commands, whatever they would find.
READS = b"GET STRLEN GETRANGE MGET TTL PTTL EXPIRETIME PEXPIRETIME TYPE EXISTS TOUCH DBSIZE KEYS SCAN".split()
WRITES = frozenset(COMMANDS).difference(READS)


def work_of(command: Command, prefix: bytes) -> Work:  # Hot path: runs per command.
    """Parse a command on keys, and return the work that it requires. Raises CommandError, ShardKVError."""
    name = command[0]
    entry = COMMANDS.get(name) or COMMANDS.get(name.upper())
    if entry is None:
        raise CommandError(unsupported_error(name))
    min_arguments, max_arguments, build = entry
    if not min_arguments < len(command) <= max_arguments + 1:
        raise wrong_argument_count(name)
    return build(command[1:], prefix)
