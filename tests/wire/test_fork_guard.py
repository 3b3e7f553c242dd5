"""A fork waits for other threads' TLS work and lookups, but never for long. Time is virtual, and one thread
plays all parts. `tests/client/core/runtime/test_forks.py` has real forks.
"""

import asyncio
import hmac
import socket
import ssl
from contextlib import ExitStack, suppress
from unittest import mock

import pytest

from shardkv.wire.rpc import resolver
from shardkv.wire.security import fork_safety
from shardkv.wire.security.client_contexts import ClientContexts
from shardkv.wire.security.secrets import Verifier
from shardkv.wire.security.tls import Tls
from shardkv.wire.util import fork_guard
from shardkv.wire.util.fork_guard import MAX_SECONDS, no_fork
from tests.wire.own_ca import new_ca, new_leaf, write_files

WORKER, FORKER = 1, 2


class Threads:
    """Each pause takes an eighth of a second, in which `meanwhile` acts for the other thread."""

    def __init__(self):
        self.now, self.current, self.meanwhile = 0.0, WORKER, lambda: None
        self._sections = ExitStack()

    def pause(self):
        self.now += 0.125
        waiting = self.current
        self.meanwhile()
        self.current = waiting

    def _seconds_of(self, thread, step):
        self.current, began = thread, self.now
        step()
        return self.now - began

    def enter(self, *seconds, thread=WORKER):
        return self._seconds_of(thread, lambda: self._sections.enter_context(no_fork(*seconds)))

    def leave(self):
        return self._seconds_of(WORKER, self._sections.close)

    def begin_fork(self):
        return self._seconds_of(FORKER, fork_guard._before_fork)

    def end_fork(self):
        return self._seconds_of(FORKER, fork_guard._after_fork_in_parent)


@pytest.fixture
def threads(monkeypatch):
    threads = Threads()
    replacements = {"monotonic": lambda: threads.now, "_pause": threads.pause, "_sections": {}, "_forks": {}}
    for name, replacement in (replacements | {"_native_thread": lambda: threads.current}).items():
        monkeypatch.setattr(fork_guard, name, replacement)
    yield threads
    threads.leave()


def test_a_fork_waits_for_a_section(threads):
    threads.enter()
    threads.meanwhile = lambda: threads.now >= 0.5 and threads.leave()
    assert threads.begin_fork() == 0.5


def test_a_section_waits_for_a_fork_without_holding_it_up(threads):
    def end_fork():
        assert not fork_guard._sections
        if threads.now >= 0.5:
            threads.end_fork()

    threads.begin_fork()
    threads.meanwhile = end_fork
    assert threads.enter() == 0.5
    assert WORKER in fork_guard._sections


def test_a_section_that_hangs_delays_only_one_fork(threads):
    threads.enter(0.25)
    assert [threads.begin_fork(), threads.begin_fork()] == [0.25, 0.0]


def test_a_fork_that_never_ends_delays_only_one_section(threads):
    threads.begin_fork()
    assert threads.enter() == MAX_SECONDS
    threads.leave()
    assert threads.enter() == 0.0


def test_neither_side_can_starve_the_other(threads):
    threads.meanwhile = threads.begin_fork
    threads.begin_fork()
    assert threads.enter(10 * MAX_SECONDS) == MAX_SECONDS
    threads.meanwhile = lambda: None
    assert threads.begin_fork() == MAX_SECONDS


def test_a_thread_does_not_wait_for_itself(threads):
    threads.enter(thread=FORKER)
    assert threads.begin_fork() == 0.0
    fork_guard._sections.clear()
    assert threads.enter(thread=FORKER) == 0.0


def test_a_nested_section_neither_waits_for_a_fork_nor_ends_the_outer_one(threads):
    def nest():
        threads.current, threads.meanwhile, began = WORKER, lambda: None, threads.now
        with no_fork():
            assert threads.now == began

    threads.enter(0.5)
    threads.meanwhile = nest
    assert threads.begin_fork() == 0.5


def test_a_child_waits_for_nothing_of_its_parent(threads):
    fork_guard._sections[3] = fork_guard._forks[4] = MAX_SECONDS
    fork_guard._after_fork_in_child()
    assert threads.enter(thread=FORKER) == threads.begin_fork() == 0.0


def test_a_clients_calls_that_take_global_locks_are_guarded(tmp_path, monkeypatch):
    calls = []

    def observe(owner, name, wrap=lambda function: function):
        real = getattr(owner, name)
        real = getattr(real, "__func__", real)

        def observed(*arguments, **options):
            calls.append((name, fork_guard._native_thread() in fork_guard._sections))
            return real(*arguments, **options)

        monkeypatch.setattr(owner, name, wrap(observed))

    def shake_hands(context):
        to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = context.wrap_bio(to_client, to_server, server_hostname="kv")
        with no_fork():
            server = tls.server().wrap_bio(to_server, to_client, server_side=True)
        for _ in range(2):
            with suppress(ssl.SSLWantReadError):
                client.do_handshake()
            with no_fork(), suppress(ssl.SSLWantReadError):
                server.do_handshake()
        server.write(b"ab")
        assert client.read(1) == b"a"
        with mock.patch.object(fork_safety, "no_fork", None):  # Later reads are on the hot path.
            assert client.read(1) == b"b"
        assert calls.pop() == ("_read", False)

    async def connect():
        contexts = ClientContexts(tls)
        first = contexts()
        contexts._reloader.force_next_check()
        await contexts._reloader.refresh()
        assert contexts() is not first
        shake_hands(first)
        shake_hands(contexts())
        Verifier.of("secret")  # This must not call `hmac.digest`, which releases the GIL.
        await resolver.resolve("localhost")

    ca = new_ca("root")
    tls = write_files(tmp_path, [new_leaf(ca, hosts=("kv",))], [ca])
    for owner, name in ((Tls, "client"), (ssl.SSLObject, "do_handshake"), (hmac, "digest")):
        observe(owner, name)
    observe(ssl.SSLObject, "_create", classmethod)
    observe(socket, "getaddrinfo")
    observe(fork_safety, "_read")
    asyncio.run(connect())
    names = ("client", "_create", "do_handshake", "_read", "getaddrinfo")
    assert set(calls) == {(name, True) for name in names}
