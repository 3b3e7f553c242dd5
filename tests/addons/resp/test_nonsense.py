"""Commands with nonsensical arguments: each gets a reply or a rejection, and none crashes the Redis proxy."""

import random
from itertools import product

import pytest

from shardkv.client import PermissionDenied, ShardKVError
from shardkv_addons.resp.clerk import ProxyClerk
from shardkv_addons.resp.commands import keyspace, scripts
from shardkv_addons.resp.dispatch import COMMANDS, work_of
from shardkv_addons.resp.multi import MultiQueue
from shardkv_addons.resp.replies import CommandError, encode
from shardkv_addons.resp.session import SESSION_COMMANDS
from tests.client.one_group import OneGroup
from tests.sim.loop import run

pytestmark = pytest.mark.costly


NUMBERS = [b"0", b"1", b"-1", b"2", b"9223372036854775808", b"1" * 5000, b"1e400", b"nan", b"1.5", b" 7", b""]
OPTIONS = [b"EX", b"PX", b"NX", b"XX", b"GET", b"KEEPTTL", b"PXAT", b"PERSIST", b"MATCH", b"COUNT", b"[z-a]"]
WORDS = [*NUMBERS, *OPTIONS, b"a", b"b", b"\xff", b"\0", b"x" * 5000]


def with_clerk(scenario):
    async def main():
        async with ProxyClerk(["c:1"], dialer=OneGroup()) as clerk:
            await scenario(clerk)

    run(main())


async def try_to(clerk, *commands):
    """Run a command, or several in a transaction."""
    try:
        if len(commands) == 1:
            encode(await clerk.do(work_of(commands[0], b"0/")), 2)
        else:
            queue = MultiQueue(SESSION_COMMANDS)
            for command in commands:
                queue.add(command, b"0/")
            encode(await queue.execute(clerk, (), 2), 2)
    except CommandError, ShardKVError:
        pass


def test_strange_arguments_of_commands_get_a_reply_or_a_rejection():
    rng = random.Random(3)

    def command():
        name = rng.choice([*COMMANDS])
        min_arguments, max_arguments, _ = COMMANDS[name]
        return [name, *rng.choices(WORDS, k=rng.randint(min_arguments, min(max_arguments, min_arguments + 4)))]

    async def scenario(clerk):
        for _ in range(1500):
            await try_to(clerk, *(command() for _ in range(rng.choice([1, 1, 3]))))

    with_clerk(scenario)


def test_strange_arguments_of_scripts_get_a_reply_or_a_rejection(monkeypatch):
    names = {b"%d" % number: script for number, script in enumerate(scripts.SCRIPTS.values())}
    monkeypatch.setattr(scripts, "_loaded", names)

    async def scenario(clerk):
        for value, name, keys in product([b"no number", b"7"], names, range(3)):
            for arguments in (
                [],
                [b"0"],
                [b"x", b"0"],
                [b"0", b"0", b"0"],
                [b"9", b"1", b"1"],
                [b"1", b"nan", b"1"],
            ):
                for key in (b"0/a", b"0/b"):
                    await clerk.put(key, value)
                await try_to(clerk, [b"EVALSHA", name, b"%d" % keys, *[b"a", b"b"][:keys], *arguments])

    with_clerk(scenario)


@pytest.mark.parametrize("may_read_places", [True, False])
def test_a_read_only_user_scans_page_by_page_too(monkeypatch, may_read_places):
    """One call must not scan all keys of the database."""
    monkeypatch.setattr(keyspace, "SCAN_PAGE_KEYS", 3)
    monkeypatch.setattr(keyspace, "MAX_LOCAL_CURSOR_BYTES", 2 * keyspace.CURSOR_OVERHEAD_BYTES)
    looked_at = []

    async def denied(*_, **__):
        raise PermissionDenied("this user may only read")

    async def scenario(clerk):
        for number in range(10):
            await clerk.put(f"0/{number}", "")
        clerk.put = denied
        if not may_read_places:
            clerk.get = denied
        scan, found, cursors = clerk.scan, [], [b"0"]

        def counted(start, end, limit, **more):
            looked_at.append(limit)
            return scan(start, end, limit, **more)

        clerk.scan = counted
        while cursors[-1] != b"0" or len(cursors) == 1:
            cursor, names = await clerk.do(work_of([b"SCAN", cursors[-1], b"MATCH", b"[^5]"], b"0/"))
            cursors.append(cursor)
            found += names
        assert found == [b"%d" % number for number in range(10) if number != 5]
        assert len(cursors) == 5 and max(looked_at) == 3
        # The cursor was evicted, because there is little room for cursors.
        with pytest.raises(CommandError, match=r"unknown cursor.* through one connection"):
            await clerk.do(work_of([b"SCAN", cursors[1]], b"0/"))

    with_clerk(scenario)
