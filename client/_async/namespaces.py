"""`AsyncNamespace`: a typed view of the keys with one prefix, for asyncio programs.

    users = clerk.namespace("users/", codec=JSON)
    await users.put("ada", {"born": 1815})

`namespace/translation.py` translates the keys and values. This module forwards the calls to the clerk, or to
one of its transactions, batches or snapshots.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager
from datetime import datetime, timedelta
from functools import partial, wraps
from typing import Any, Concatenate, Generic, Literal, ParamSpec, Self, TypeVar, overload

from shardkv.client._async.keys import pop_and_convert
from shardkv.client._async.opening import Opening
from shardkv.client._async.queues import AsyncQueue, AsyncQueues
from shardkv.client._async.snapshots import AsyncSnapshot
from shardkv.client._async.transactions import AsyncAtomic, AsyncTransaction
from shardkv.client._async.undo import AsyncUndo
from shardkv.client.change_history.pager import PastChange
from shardkv.client.coordination.leases import DEFAULT_TTL
from shardkv.client.coordination.locks import AsyncLock, Holder, LockBase
from shardkv.client.core.operations import Consistency
from shardkv.client.core.requests import BatchBuilder, K, Key, OnProgress, Ttl
from shardkv.client.entries import Entry
from shardkv.client.errors import PartlyDeleted, ShardKVError
from shardkv.client.generics import KeyT, ValueT
from shardkv.client.mirrors.api import AsyncMirror, translate_mirror
from shardkv.client.namespace.codecs import BYTES, Codec
from shardkv.client.namespace.translation import (
    AsyncTransactionViewBase,
    NamespaceBatch,
    Translator,
    Writer,
    WriterView,
)
from shardkv.client.namespace.unknown_fields import after_clearing, partial_reads_of
from shardkv.client.queues.options import DEFAULT_MAX_ATTEMPTS
from shardkv.client.txn.atomic import EXPECTED_NONE, add_alternative
from shardkv.client.txn.buffer import DEFAULT_ATTEMPTS, check_function
from shardkv.client.txn.functions import SelfT, call_with_transaction
from shardkv.client.undo.results import UndoOutcome, UndoResult
from shardkv.client.watches.api import AsyncWatch, translate_watch
from shardkv.client.watches.manager import Change, Reset, Synced

P = ParamSpec("P")
T = TypeVar("T")


class AsyncNamespaces(AsyncQueues, AsyncUndo):
    """The method `namespace` of `AsyncShardClerk`. A view forwards calls to all the other parts."""

    @overload
    def namespace(self, prefix: KeyT) -> AsyncNamespace[KeyT, bytes]: ...

    @overload
    def namespace(self, prefix: KeyT, *, codec: Codec[ValueT]) -> AsyncNamespace[KeyT, ValueT]: ...

    def namespace(self, prefix: KeyT, *, codec: Codec[Any] = BYTES) -> AsyncNamespace[KeyT, Any]:
        """Return a typed view of the keys that begin with `prefix`: `clerk.namespace("users/", codec=JSON)`.

        The view adds and strips the prefix, and encodes values with `codec`: BYTES, TEXT, JSON, a
        `TypedJson`, or your own `Codec`. Creating it contacts no server.
        """
        translator = Translator(prefix, codec, partial_reads_of(self))
        return AsyncNamespace(self, translator, self._deadline, self._remaining)


class AsyncNamespace(Generic[KeyT, ValueT]):
    """A typed view of the keys that begin with a prefix. Get one from `AsyncShardClerk.namespace`.

    Its methods work like those of the clerk, but take and return keys without the prefix, and values that are
    not encoded. Keys are returned as str if the prefix is a str, and as bytes otherwise. A stored value that
    the codec cannot read raises DecodeError.

    For type checkers, annotate a variable with the types of its keys and values: `AsyncNamespace[str, User]`.

    - None stands for an absent key in `cas` and `multi_get`. To tell a JSON `null` from an absent key, pass a
      default to `get`, or use `get_entry`. In a watch, check `change.is_deleted`.
    - A key that equals the prefix is not in the namespace.
    - With a str prefix, the bytes of a key that are not UTF-8 appear as surrogate escapes.
      A watch raises DecodeError for such a key.
    - A namespace whose codec is not BYTES is *typed*, and its reads treat every key with its prefix as a
      record. So `queue`, `lock` and `semaphore` raise TypeError in it, and in the namespaces inside it.
    """

    def __init__(
        self,
        clerk: AsyncNamespaces,
        translator: Translator[KeyT, ValueT],
        deadline: Callable[[float | None], float],
        remaining: Callable[[float], float],
    ) -> None:
        """`deadline` and `remaining` convert between timeouts and the clerk's clock."""
        self._clerk, self._deadline, self._remaining = clerk, deadline, remaining
        self._translator: Translator[KeyT, ValueT] = translator

    def __repr__(self) -> str:
        return f"<AsyncNamespace {self.prefix!r}, codec={self._translator.codec!r}>"

    @property
    def prefix(self) -> KeyT:
        """The prefix of the namespace's keys."""
        return self._translator.prefix

    def full_key(self, key: Key) -> bytes:
        """Return `key` with the prefix, as it is stored."""
        return self._translator.full_key(key)

    @overload
    def namespace(self, prefix: Key) -> AsyncNamespace[KeyT, ValueT]: ...

    @overload
    def namespace(self, prefix: Key, *, codec: Codec[T]) -> AsyncNamespace[KeyT, T]: ...

    def namespace(self, prefix: Key, *, codec: Codec[Any] | None = None) -> AsyncNamespace[KeyT, Any]:
        """Return a namespace inside this one, whose reads also cover it. By default, it has the same codec."""
        return AsyncNamespace(
            self._clerk, self._translator.nested(prefix, codec), self._deadline, self._remaining
        )

    @overload
    def queue(
        self, name: Key, *, ttl: Ttl = ..., max_attempts: int = ..., max_duration: Ttl | None = ...
    ) -> AsyncQueue[ValueT]: ...

    @overload
    def queue(
        self,
        name: Key,
        *,
        ttl: Ttl = ...,
        max_attempts: int = ...,
        max_duration: Ttl | None = ...,
        codec: Codec[T],
    ) -> AsyncQueue[T]: ...

    def queue(
        self,
        name: Key,
        *,
        ttl: Ttl = DEFAULT_TTL,
        max_attempts: int = DEFAULT_MAX_ATTEMPTS,
        max_duration: Ttl | None = None,
        codec: Codec[Any] = BYTES,
    ) -> AsyncQueue[Any]:
        """Return a work queue inside this namespace, which must not be typed. See the clerk's `queue`."""
        full_name = self._translator.coordination_key("queue", name)
        return self._clerk.queue(
            full_name, ttl=ttl, max_attempts=max_attempts, max_duration=max_duration, codec=codec
        )

    # ---- Locks

    def lock(
        self, name: Key, *, ttl: Ttl = DEFAULT_TTL, wait: float | None = None, text: Key = ""
    ) -> AsyncLock:
        """Return a lock inside this namespace, which must not be typed. See the clerk's `lock`."""
        full_name = self._translator.coordination_key("lock", name)
        return self._clerk.lock(full_name, ttl=ttl, wait=wait, text=text)

    def semaphore(
        self, name: Key, slots: int, *, ttl: Ttl = DEFAULT_TTL, wait: float | None = None, text: Key = ""
    ) -> AsyncLock:
        """Return a semaphore inside this namespace, which must not be typed. See the clerk's `semaphore`."""
        full_name = self._translator.coordination_key("semaphore", name)
        return self._clerk.semaphore(full_name, slots, ttl=ttl, wait=wait, text=text)

    def register(self, name: Key, text: Key, *, ttl: Ttl = DEFAULT_TTL) -> AsyncLock:
        """Return a registration inside this namespace. See the clerk's `register`.

        A registration is a record whose value is `text`, so the namespace's reads list it. Raises TypeError
        unless this namespace and those around it have the codec TEXT or BYTES.
        """
        full_name = self._translator.coordination_key("register", name, is_text_record=True)
        return self._clerk.register(full_name, text, ttl=ttl)

    async def holder(self, name: Key, *, timeout: float | None = None) -> Holder | None:
        """Return the holder of a lock in this namespace, or None if it is free. See the clerk's `holder`."""
        return await self._clerk.holder(self.full_key(name), timeout=timeout)

    # ---- Transactions, batches and snapshots

    @overload
    def within(
        self, target: AsyncTransaction | AsyncNamespaceTransaction[Any, Any], /
    ) -> AsyncNamespaceTransaction[KeyT, ValueT]: ...

    @overload
    def within(
        self, target: AsyncAtomic | AsyncNamespaceAtomic[Any, Any], /
    ) -> AsyncNamespaceAtomic[KeyT, ValueT]: ...

    @overload
    def within(self, target: BatchBuilder | NamespaceBatch[Any, Any], /) -> NamespaceBatch[KeyT, ValueT]: ...

    @overload
    def within(
        self, target: AsyncSnapshot | AsyncNamespaceSnapshot[Any, Any], /
    ) -> AsyncNamespaceSnapshot[KeyT, ValueT]: ...

    def within(self, target: object, /) -> object:
        """Return this namespace's view of the clerk's transaction, atomic builder, batch or snapshot.

        Any number of namespaces can take part in one: `users.within(tx).put("ada", user)`.

        `target` may also be the view of an enclosing namespace, such as the result of `tenant.atomic()`. The
        view of any other namespace raises TypeError.
        """
        if isinstance(target, AsyncNamespaceSnapshot):
            self._translator.check_is_inside(target._translator)
            is_inside = target._is_inside and self._translator.encloses(target._translator)
            return AsyncNamespaceSnapshot(target._snapshot, self._translator, is_inside=is_inside)
        if isinstance(target, WriterView):
            self._translator.check_is_inside(target._translator)
            target = target._writer
        if isinstance(target, AsyncTransaction):
            return AsyncNamespaceTransaction(target, self._translator)
        if isinstance(target, AsyncAtomic):
            return AsyncNamespaceAtomic(target, self._translator)
        if isinstance(target, BatchBuilder):
            return NamespaceBatch(target, self._translator)
        if isinstance(target, AsyncSnapshot):
            return AsyncNamespaceSnapshot(target, self._translator, is_inside=False)
        raise TypeError(
            f"within takes a transaction, atomic builder, batch or snapshot of this clerk, not {target!r}"
        )

    async def transact(
        self,
        function: Callable[Concatenate[AsyncNamespaceTransaction[KeyT, ValueT], P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Like `AsyncShardClerk.transact`, but the function gets the namespace's view of the transaction."""
        return await self.transactional()(function)(*args, **kwargs)

    @overload
    def transactional(
        self,
        function: Callable[Concatenate[AsyncNamespaceTransaction[KeyT, ValueT], P], Awaitable[T]],
        /,
        *,
        attempts: int = DEFAULT_ATTEMPTS,
        timeout: float | None = None,
    ) -> Callable[P, Awaitable[T]]: ...

    @overload
    def transactional(
        self,
        function: Callable[Concatenate[SelfT, AsyncNamespaceTransaction[KeyT, ValueT], P], Awaitable[T]],
        /,
        *,
        attempts: int = DEFAULT_ATTEMPTS,
        timeout: float | None = None,
    ) -> Callable[Concatenate[SelfT, P], Awaitable[T]]: ...

    @overload
    def transactional(
        self, /, *, attempts: int = DEFAULT_ATTEMPTS, timeout: float | None = None
    ) -> Callable[
        [Callable[Concatenate[AsyncNamespaceTransaction[KeyT, ValueT], P], Awaitable[T]]],
        Callable[P, Awaitable[T]],
    ]: ...

    # `inspect.signature` shows this definition. Its return type is that of the form with parentheses.
    def transactional(  # type: ignore[misc]
        self,
        function: Callable[..., Any] | None = None,
        /,
        *,
        attempts: int = DEFAULT_ATTEMPTS,
        timeout: float | None = None,
    ) -> Callable[
        [Callable[Concatenate[AsyncNamespaceTransaction[KeyT, ValueT], P], Awaitable[T]]],
        Callable[P, Awaitable[T]],
    ]:
        """Like `AsyncShardClerk.transactional`, but the function gets the namespace's view of it."""

        def decorate(
            function: Callable[Concatenate[AsyncNamespaceTransaction[KeyT, ValueT], P], Awaitable[T]],
        ) -> Callable[P, Awaitable[T]]:
            check_function(function, attempts, is_async=True)

            @self._clerk.transactional(attempts=attempts, timeout=timeout)
            @wraps(function)
            async def run(tx: AsyncTransaction, /, *args: P.args, **kwargs: P.kwargs) -> T:
                return await call_with_transaction(function, self.within(tx), args, kwargs)

            return run

        return decorate if function is None else decorate(function)  # type: ignore[return-value, unused-ignore]

    def atomic(self) -> AsyncNamespaceAtomic[KeyT, ValueT]:
        """Return a builder for a one-shot transaction in this namespace."""
        return self.within(self._clerk.atomic())

    @asynccontextmanager
    async def batch(self) -> AsyncIterator[NamespaceBatch[KeyT, ValueT]]:
        """Collect writes, and send them when the block ends: `async with users.batch() as batch`."""
        async with self._clerk.batch() as batch:
            yield self.within(batch)

    def snapshot(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        timeout: float | None = None,
    ) -> Opening[AsyncNamespaceSnapshot[KeyT, ValueT]]:
        """Take a consistent snapshot of the namespace, or of a range of it. See `AsyncShardClerk.snapshot`."""
        return Opening(partial(self._take_snapshot, *self._translator.full_range(start, end, prefix), timeout))

    async def _take_snapshot(
        self, start: bytes, end: bytes, timeout: float | None
    ) -> AsyncNamespaceSnapshot[KeyT, ValueT]:
        snapshot = await self._clerk.snapshot(start, end, timeout=timeout)
        return AsyncNamespaceSnapshot(snapshot, self._translator, is_inside=True)

    # ---- Writes

    async def put(
        self,
        key: Key,
        value: ValueT,
        *,
        ttl: Ttl | None = None,
        keep_ttl: bool = False,
        timeout: float | None = None,
    ) -> None:
        """Set `key` to `value`. The key expires after `ttl`, or never if that is None.

        With `keep_ttl`, it keeps its current TTL instead. See `AsyncShardClerk.put`.

        `timeout` only limits how long the call may take. Unlike in Django's cache, it never expires the key.
        """
        full_key, data = self.full_key(key), self._translator.encode(value)
        if self._translator.was_read_partly(full_key):
            timeout = await self._check_replaceable(full_key, timeout)
        await self._clerk.put(full_key, data, ttl=ttl, keep_ttl=keep_ttl, timeout=timeout)

    async def _check_replaceable(self, full_key: bytes, timeout: float | None) -> float:
        """Raise ValueError if the key still has a field that the type lacks. Return the time that remains."""
        deadline = self._deadline(timeout)
        stored = await self._clerk.get(full_key, timeout=self._remaining(deadline), consistency="leader")
        self._translator.check_replaceable(full_key, stored)
        return self._remaining(deadline)

    async def append(self, key: Key, value: ValueT, *, timeout: float | None = None) -> None:
        """Append to the value of `key`. Raises TypeError unless the codec is BYTES or TEXT."""
        await self._clerk.append(self.full_key(key), self._translator.encode_suffix(value), timeout=timeout)

    async def delete(self, key: Key, *, timeout: float | None = None) -> bool:
        """Delete `key`, and return whether it existed."""
        return await self._clerk.delete(self.full_key(key), timeout=timeout)

    @overload
    async def pop(self, key: Key, *, timeout: float | None = ...) -> ValueT | None: ...

    @overload
    async def pop(self, key: Key, default: T, *, timeout: float | None = ...) -> ValueT | T: ...

    async def pop(self, key: Key, default: object = None, *, timeout: float | None = None) -> object:
        """Atomically delete `key` and return its value, or return `default` if the key is absent.

        A value that cannot be decoded raises DecodeError, and is not deleted. See `AsyncShardClerk.pop`.
        """
        full_key = self.full_key(key)
        decode = partial(self._translator.value, full_key, default=default)
        return await pop_and_convert(self._clerk, full_key, decode, timeout)

    async def cas(
        self,
        key: Key,
        expected: ValueT | None,
        new: ValueT,
        *,
        ttl: Ttl | None = None,
        timeout: float | None = None,
    ) -> bool:
        """Set `key` to `new` if its decoded value equals `expected`, and return whether it was set.

        All stored fields must be equal, even those that `==` ignores. If `expected` is None, the key must
        be absent. Raises ValueError if the record has a field that its `TypedJson` type lacks, unless
        another field differs.
        """
        translator, full_key = self._translator, self.full_key(key)
        before = translator.encode_expected(expected)
        after = translator.encode(new)
        deadline = self._deadline(timeout)
        while not await self._clerk.cas(full_key, before, after, ttl=ttl, timeout=self._remaining(deadline)):
            if before is None or translator.has_one_encoding:
                return False
            # The servers compare bytes, but an equal value may be stored in another encoding, such as JSON with
            # spaces. A loop of `get` and `cas` would then never end.
            stored = await self._clerk.get(full_key, timeout=self._remaining(deadline), consistency="leader")
            if stored is None or not translator.is_same_value(full_key, stored, before):
                return False
            before = stored
        return True

    async def put_if_absent(
        self, key: Key, value: ValueT, *, ttl: Ttl | None = None, timeout: float | None = None
    ) -> bool:
        """Set `key` to `value` if the key is absent, and return whether it was set."""
        return await self.cas(key, None, value, ttl=ttl, timeout=timeout)

    async def put_if(
        self,
        key: Key,
        value: ValueT,
        version: int | None,
        *,
        ttl: Ttl | None = None,
        timeout: float | None = None,
    ) -> int | None:
        """Set `key` to `value` if the key has `version`. Return the new version, or None if it has another."""
        full_key, data = self.full_key(key), self._translator.encode(value)
        if self._translator.was_read_partly(full_key):
            timeout = await self._check_replaceable(full_key, timeout)
        return await self._clerk.put_if(full_key, data, version, ttl=ttl, timeout=timeout)

    async def delete_if(self, key: Key, version: int | None, *, timeout: float | None = None) -> bool:
        """Delete `key` if it exists and has `version`, and return whether it was deleted."""
        return await self._clerk.delete_if(self.full_key(key), version, timeout=timeout)

    async def incr(self, key: Key, by: int = 1, *, ttl: Ttl | None = None, timeout: float | None = None) -> int:
        """Add `by` to the counter at `key`, and return the new number. It is decimal with any codec."""
        return await self._clerk.incr(self.full_key(key), by, ttl=ttl, timeout=timeout)

    async def expire(self, key: Key, ttl: Ttl | None, *, timeout: float | None = None) -> bool:
        """Make `key` expire after `ttl`, or never if that is None. Return whether the key exists."""
        return await self._clerk.expire(self.full_key(key), ttl, timeout=timeout)

    async def delete_range(
        self,
        start: Key | None,
        end: Key | None,
        *,
        timeout: float | None = None,
        on_progress: OnProgress | None = None,
    ) -> int:
        """Delete the keys with start <= key < end, and return their number.

        Without bounds, this empties the namespace. The keys that `on_progress` and `PartlyDeleted.rest` report
        are bytes without the prefix.
        """
        return await self._delete(*self._translator.full_range(start, end, None), timeout, on_progress)

    async def delete_prefix(
        self, prefix: Key, *, timeout: float | None = None, on_progress: OnProgress | None = None
    ) -> int:
        """Delete the keys that begin with `prefix`, like `delete_range`. Raises ValueError if it is empty."""
        if not prefix:
            raise ValueError("an empty prefix would empty the namespace: use delete_range(None, None) for that")
        return await self._delete(*self._translator.full_range(None, None, prefix), timeout, on_progress)

    async def _delete(
        self, start: bytes, end: bytes, timeout: float | None, on_progress: OnProgress | None
    ) -> int:
        callback = self._translator.progress_callback(on_progress)
        try:
            return await self._clerk.delete_range(start, end, timeout=timeout, on_progress=callback)
        except PartlyDeleted as error:
            cause = error.__cause__
            assert isinstance(cause, ShardKVError)
            raise PartlyDeleted(error.deleted, self._translator.strip(error.rest), cause) from cause

    # ---- Reads

    @overload
    async def get(
        self, key: Key, *, timeout: float | None = ..., consistency: Consistency = ...
    ) -> ValueT | None: ...

    @overload
    async def get(
        self, key: Key, default: T, *, timeout: float | None = ..., consistency: Consistency = ...
    ) -> ValueT | T: ...

    async def get(
        self,
        key: Key,
        default: object = None,
        *,
        timeout: float | None = None,
        consistency: Consistency = "leader",
    ) -> object:
        """Return the value of `key`, or `default` if the key is absent."""
        full_key = self.full_key(key)
        marks = self._translator.marks_before_read([full_key], consistency)
        data = await self._clerk.get(full_key, timeout=timeout, consistency=consistency)
        return after_clearing(marks, self._translator.value(full_key, data, default))

    async def exists(self, key: Key, *, timeout: float | None = None) -> bool:
        """Return whether `key` exists. Its value is neither transferred nor decoded."""
        return await self._clerk.exists(self.full_key(key), timeout=timeout)

    async def ttl(self, key: Key, *, timeout: float | None = None) -> float | None:
        """Return the remaining TTL of `key` in seconds, `math.inf` if it has none, or None if it is absent."""
        return await self._clerk.ttl(self.full_key(key), timeout=timeout)

    async def get_entry(self, key: Key, *, timeout: float | None = None) -> Entry[ValueT] | None:
        """Return the value, version and TTL of `key`, read atomically, or None if the key is absent."""
        (entry,) = (await self.get_entries([key], timeout=timeout)).values()
        return entry

    async def get_entries(
        self, keys: Iterable[K], *, timeout: float | None = None
    ) -> dict[K, Entry[ValueT] | None]:
        """Like `get_entry` for several keys, as a dict by key."""
        wanted = self._translator.full_keys(keys)
        marks = self._translator.marks_before_read(wanted.values())
        found = await self._clerk.get_entries(wanted.values(), timeout=timeout)
        return after_clearing(marks, self._translator.entries(wanted, found))

    async def multi_get(
        self, keys: Iterable[K], *, timeout: float | None = None, consistency: Consistency = "leader"
    ) -> dict[K, ValueT | None]:
        """Return the values of several keys as a dict, with None for absent keys. It is not a snapshot."""
        wanted = self._translator.full_keys(keys)
        marks = self._translator.marks_before_read(wanted.values(), consistency)
        found = await self._clerk.multi_get(wanted.values(), timeout=timeout, consistency=consistency)
        return after_clearing(marks, self._translator.values(wanted, found))

    async def read_atomic(self, keys: Iterable[K], *, timeout: float | None = None) -> dict[K, ValueT | None]:
        """Like `multi_get`, but return the values as they were at one point in time."""
        wanted = self._translator.full_keys(keys)
        marks = self._translator.marks_before_read(wanted.values())
        found = await self._clerk.read_atomic(wanted.values(), timeout=timeout)
        return after_clearing(marks, self._translator.values(wanted, found))

    @overload
    def scan(
        self,
        start: Key | None = ...,
        end: Key | None = ...,
        limit: int | None = ...,
        *,
        prefix: Key | None = ...,
        after: Key | None = ...,
        reverse: bool = ...,
        keys_only: Literal[False] = ...,
        timeout: float | None = ...,
        consistency: Consistency = ...,
    ) -> AsyncIterator[tuple[KeyT, ValueT]]: ...

    @overload
    def scan(
        self,
        start: Key | None = ...,
        end: Key | None = ...,
        limit: int | None = ...,
        *,
        prefix: Key | None = ...,
        after: Key | None = ...,
        reverse: bool = ...,
        keys_only: Literal[True],
        timeout: float | None = ...,
        consistency: Consistency = ...,
    ) -> AsyncIterator[KeyT]: ...

    def scan(
        self,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        *,
        prefix: Key | None = None,
        after: Key | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        timeout: float | None = None,
        consistency: Consistency = "leader",
    ) -> AsyncIterator[Any]:
        """Iterate over the pairs or keys of the namespace in key order. See `AsyncShardClerk.scan`."""
        translator = self._translator
        scan: Callable[..., AsyncIterator[Any]] = self._clerk.scan  # No overload takes a variable `keys_only`.
        items = scan(
            *translator.full_range(start, end, prefix),
            limit,
            after=translator.full_after(after),
            reverse=reverse,
            keys_only=keys_only,
            timeout=timeout,
            consistency=consistency,
        )
        return (translator.key(item) if keys_only else translator.pair(*item) async for item in items)

    def list_keys(
        self,
        prefix: Key = b"",
        *,
        delimiter: Key = "/",
        after: Key | None = None,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[KeyT]:
        """Iterate over one level of a key hierarchy. See `AsyncShardClerk.list_keys`."""
        translator = self._translator
        full, options = translator.full_listing(prefix, delimiter, after)
        keys = self._clerk.list_keys(full, limit=limit, timeout=timeout, **options)
        return (translator.key(key) async for key in keys)

    def scan_entries(
        self,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        *,
        prefix: Key | None = None,
        after: Key | None = None,
        reverse: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[tuple[KeyT, Entry[ValueT]]]:
        """Like `scan`, but yield each key with an `Entry`."""
        translator = self._translator
        items = self._clerk.scan_entries(
            *translator.full_range(start, end, prefix),
            limit,
            after=translator.full_after(after),
            reverse=reverse,
            timeout=timeout,
        )
        return ((translator.key(key), translator.entry(key, entry)) async for key, entry in items)

    def ttls(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[tuple[KeyT, float]]:
        """Iterate over the expiring keys, each with its remaining TTL in seconds."""
        items = self._clerk.ttls(*self._translator.full_range(start, end, prefix), timeout=timeout)
        return ((self._translator.key(key), ttl) async for key, ttl in items)

    async def count(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        timeout: float | None = None,
        consistency: Consistency = "leader",
        on_progress: OnProgress | None = None,
    ) -> int:
        """Return the number of keys in the namespace, or in a range of it."""
        low, high = self._translator.full_range(start, end, prefix)
        callback = self._translator.progress_callback(on_progress)
        return await self._clerk.count(
            low, high, timeout=timeout, consistency=consistency, on_progress=callback
        )

    # ---- Watches

    @overload
    def watch(
        self,
        prefix: Key | None = ...,
        *,
        start: Key | None = ...,
        end: Key | None = ...,
        after: str | None = ...,
        max_age: float | None = ...,
        synced: Literal[False] = ...,
        previous: bool = ...,
        reset: bool = ...,
    ) -> AsyncWatch[Change[KeyT, ValueT] | Reset[KeyT]]: ...

    @overload
    def watch(
        self,
        prefix: Key | None = ...,
        *,
        start: Key | None = ...,
        end: Key | None = ...,
        after: str | None = ...,
        max_age: float | None = ...,
        synced: bool,
        previous: bool = ...,
        reset: bool = ...,
    ) -> AsyncWatch[Change[KeyT, ValueT] | Reset[KeyT] | Synced]: ...

    def watch(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        after: str | None = None,
        max_age: float | None = None,
        synced: bool = False,
        previous: bool = False,
        reset: bool = True,
    ) -> AsyncWatch[Any]:
        """Watch the namespace, or a range of it. See `AsyncShardClerk.watch`.

        A change whose key or value cannot be decoded raises DecodeError, and the watch continues after it. A
        previous value that cannot be decoded counts as unknown.
        """
        low, high = self._translator.full_range(start, end, prefix)
        watch = self._clerk.watch(
            start=low, end=high, after=after, max_age=max_age, synced=synced, previous=previous, reset=reset
        )
        translate_watch(watch, self._translator)
        return watch

    def history(
        self,
        prefix: Key | None = None,
        *,
        since: datetime | timedelta | float,
        start: Key | None = None,
        end: Key | None = None,
        allow_gaps: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[PastChange[KeyT, ValueT]]:
        """Iterate over the retained changes in the namespace. See `AsyncShardClerk.history`."""
        low, high = self._translator.full_range(start, end, prefix)
        changes = self._clerk.history(since=since, start=low, end=high, allow_gaps=allow_gaps, timeout=timeout)
        return (self._translator.change(change) async for change in changes)

    async def undo(
        self,
        prefix: Key | None = None,
        *,
        since: datetime | timedelta | float,
        until: datetime | timedelta | float | None = None,
        start: Key | None = None,
        end: Key | None = None,
        dry_run: bool = False,
        strict: bool | None = None,
        partial: bool = False,
        assume_no_ttl: bool = False,
        on_start: Callable[[datetime], object] | None = None,
        on_key: Callable[[KeyT, UndoOutcome], object] | None = None,
        timeout: float | None = None,
    ) -> UndoResult[KeyT]:
        """Revert the retained changes in the namespace. See `AsyncShardClerk.undo`.

        It does not use the codec, so it also repairs values that cannot be decoded.
        """
        low, high = self._translator.full_range(start, end, prefix)
        own_key = self._translator.key
        result = await self._clerk.undo(
            since=since,
            until=until,
            start=low,
            end=high,
            dry_run=dry_run,
            strict=strict,
            partial=partial,
            assume_no_ttl=assume_no_ttl,
            on_start=on_start,
            on_key=None if on_key is None else lambda key, outcome: on_key(own_key(key), outcome),
            timeout=timeout,
        )
        keys = {outcome: [own_key(key) for key in listed] for outcome, listed in result.keys.items()}
        return UndoResult(result.until, result.gap, result.counts, keys, result.warnings)

    async def mirror(
        self,
        prefix: Key | None = None,
        *,
        start: Key | None = None,
        end: Key | None = None,
        timeout: float | None = None,
        max_age: float | None = None,
    ) -> AsyncMirror[KeyT, ValueT]:
        """Return a local cache of the namespace or a range of it. See `AsyncShardClerk.mirror`."""
        low, high = self._translator.full_range(start, end, prefix)
        mirror: AsyncMirror[Any, Any] = await self._clerk.mirror(
            start=low, end=high, timeout=timeout, max_age=max_age
        )
        translate_mirror(mirror, self._translator)
        return mirror


class AsyncNamespaceTransaction(AsyncTransactionViewBase[KeyT, ValueT]):
    """A namespace's view of an interactive transaction. Get one from `AsyncNamespace.within`.

    Reads are awaited; `tx[key] = value` writes, and `del tx[key]` deletes.
    """

    def __init__(self, tx: AsyncTransaction, translator: Translator[KeyT, ValueT]) -> None:
        self._tx: AsyncTransaction = tx
        self._translator = translator

    @overload
    async def get(self, key: Key) -> ValueT | None: ...

    @overload
    async def get(self, key: Key, default: T) -> ValueT | T: ...

    async def get(self, key: Key, default: object = None) -> object:
        """Return the value of `key`, including the transaction's own writes, or `default` if it is absent."""
        full_key = self._translator.full_key(key)
        return self._translator.value(full_key, await self._read(full_key), default)

    async def get_many(self, keys: Iterable[K]) -> dict[K, ValueT | None]:
        """Return the values of several keys, read in one round trip. Absent keys map to None."""
        wanted = self._translator.full_keys(keys)
        return self._translator.values(wanted, await self._tx.get_many(wanted.values()))

    async def multi_get(self, keys: Iterable[K]) -> dict[K, ValueT | None]:
        """The same as `get_many`, under the name that the namespace uses."""
        return await self.get_many(keys)

    async def incr(self, key: Key, by: int = 1, *, ttl: Ttl | None = None) -> int:
        """Add `by` to the counter at `key`, and return the new number. See `AsyncTransaction.incr`."""
        return await self._tx.incr(self._translator.full_key(key), by, ttl=ttl)

    async def count(
        self, start: Key | None = None, end: Key | None = None, *, prefix: Key | None = None
    ) -> int:
        """Return the number of keys in the namespace or a range of it. See `AsyncTransaction.count`."""
        return await self._tx.count(*self._translator.full_range(start, end, prefix))

    async def get_entry(self, key: Key) -> Entry[ValueT] | None:
        """Return the value, version and TTL of `key`, or None. See `AsyncTransaction.get_entry`."""
        (entry,) = (await self.get_entries([key])).values()
        return entry

    async def get_entries(self, keys: Iterable[K]) -> dict[K, Entry[ValueT] | None]:
        """Like `get_entry` for many keys, in one round trip."""
        wanted = self._translator.full_keys(keys)
        return self._translator.entries(wanted, await self._tx.get_entries(wanted.values()))

    @overload
    async def scan(
        self,
        start: Key | None = ...,
        end: Key | None = ...,
        limit: int | None = ...,
        *,
        prefix: Key | None = ...,
        after: Key | None = ...,
        reverse: bool = ...,
        keys_only: Literal[False] = ...,
    ) -> list[tuple[KeyT, ValueT]]: ...

    @overload
    async def scan(
        self,
        start: Key | None = ...,
        end: Key | None = ...,
        limit: int | None = ...,
        *,
        prefix: Key | None = ...,
        after: Key | None = ...,
        reverse: bool = ...,
        keys_only: Literal[True],
    ) -> list[KeyT]: ...

    async def scan(
        self,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        *,
        prefix: Key | None = None,
        after: Key | None = None,
        reverse: bool = False,
        keys_only: bool = False,
    ) -> list[Any]:
        """Return up to `limit` pairs or keys of the namespace in key order. See `AsyncTransaction.scan`."""
        translator = self._translator
        pairs = await self._tx.scan(
            *translator.full_range(start, end, prefix),
            limit,
            after=translator.full_after(after),
            reverse=reverse,
        )
        return [translator.key(key) if keys_only else translator.pair(key, value) for key, value in pairs]

    async def list_keys(
        self, prefix: Key = b"", *, delimiter: Key = "/", after: Key | None = None, limit: int | None = None
    ) -> list[KeyT]:
        """Return one level of a key hierarchy. See `AsyncTransaction.list_keys`."""
        full, options = self._translator.full_listing(prefix, delimiter, after)
        return [self._translator.key(key) for key in await self._tx.list_keys(full, limit=limit, **options)]

    async def _read(self, full_key: bytes) -> bytes | None:
        return await self._tx.get(full_key)


class AsyncNamespaceAtomic(WriterView, Generic[KeyT, ValueT]):
    """A namespace's view of a one-shot transaction. Get one from `AsyncNamespace.atomic` or `within`."""

    def __init__(self, atomic: AsyncAtomic, translator: Translator[KeyT, ValueT]) -> None:
        self._atomic = atomic
        self._translator: Translator[KeyT, ValueT] = translator

    @property
    def _writer(self) -> Writer:
        return self._atomic

    def expect(self, key: Key, value: ValueT) -> Self:
        """Commit only if the decoded value of `key` equals `value`.

        Values are compared as in the namespace's `cas`, but one that cannot be decoded just does not match.
        Nor does an equal value that another caller rewrites in other bytes during the commit.
        """
        full_key = self._translator.full_key(key)
        try:
            data = self._translator.encode_over(full_key, value)
        except Exception as error:
            if value is None:  # A codec such as JSON can encode None, which is then an ordinary value.
                raise TypeError(EXPECTED_NONE) from error
            raise
        self._atomic.expect(full_key, data)
        if not self._translator.has_one_encoding:
            matches = partial(self._translator.is_other_encoding, full_key, data)
            add_alternative(self._atomic, full_key, data, matches)
        return self

    def expect_absent(self, key: Key) -> Self:
        """Commit only if `key` does not exist."""
        self._atomic.expect_absent(self._translator.full_key(key))
        return self

    def expect_version(self, key: Key, version: int | None) -> Self:
        """Commit only if `key` has `version`. With 0, the key must be absent."""
        self._atomic.expect_version(self._translator.full_key(key), version)
        return self

    def require(self, lock: LockBase) -> Self:
        """Fence the transaction with one of the clerk's locks. See `AsyncAtomic.require`."""
        self._atomic.require(lock)
        return self

    def put(self, key: Key, value: ValueT, *, ttl: Ttl | None = None, keep_ttl: bool = False) -> Self:
        """Set `key` to `value`."""
        full_key = self._translator.full_key(key)
        self._translator.before_put(self._atomic)
        self._atomic.put(full_key, self._translator.encode_over(full_key, value), ttl=ttl, keep_ttl=keep_ttl)
        return self

    def append(self, key: Key, value: ValueT) -> Self:
        """Append to the value of `key`. The codec must be BYTES or TEXT."""
        self._atomic.append(self._translator.full_key(key), self._translator.encode_suffix(value))
        return self

    def delete(self, key: Key) -> Self:
        """Delete `key`, if it exists."""
        full_key = self._translator.full_key(key)
        self._translator.before_delete(self._atomic, full_key)
        self._atomic.delete(full_key)
        return self

    def add(self, key: Key, by: int = 1, *, ttl: Ttl | None = None) -> Self:
        """Add `by` to the counter at `key`."""
        self._atomic.add(self._translator.full_key(key), by, ttl=ttl)
        return self

    def expire(self, key: Key, ttl: Ttl | None) -> Self:
        """Make `key` expire after `ttl`, or never if that is None."""
        self._atomic.expire(self._translator.full_key(key), ttl)
        return self

    @property
    def unexpected(self) -> bytes | None:
        """After a commit that returned False, this is the full key whose expectation did not hold."""
        return self._atomic.unexpected

    async def commit(self, *, timeout: float | None = None) -> bool:
        """Commit the whole transaction, including other namespaces' writes. See `AsyncAtomic.commit`."""
        return await self._atomic.commit(timeout=timeout)

    async def execute(self, *, timeout: float | None = None) -> list[int] | None:
        """Like `commit`, but return the result of each write. See `AsyncAtomic.execute`."""
        return await self._atomic.execute(timeout=timeout)

    def close(self) -> None:
        """Discard the whole transaction without sending anything."""
        self._atomic.close()


class AsyncNamespaceSnapshot(Generic[KeyT, ValueT]):
    """A namespace's view of a snapshot. Get one from `AsyncNamespace.snapshot` or `within`."""

    def __init__(
        self, snapshot: AsyncSnapshot, translator: Translator[KeyT, ValueT], *, is_inside: bool
    ) -> None:
        """`is_inside` means that the snapshot has only keys of the namespace."""
        self._snapshot, self._is_inside = snapshot, is_inside
        self._translator: Translator[KeyT, ValueT] = translator

    async def __aenter__(self) -> Self:
        await self._snapshot.__aenter__()
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Free the whole snapshot at the servers."""
        await self._snapshot.close()

    @overload
    async def get(self, key: Key, *, timeout: float | None = ...) -> ValueT | None: ...

    @overload
    async def get(self, key: Key, default: T, *, timeout: float | None = ...) -> ValueT | T: ...

    async def get(self, key: Key, default: object = None, *, timeout: float | None = None) -> object:
        """Return the value of `key`, or `default` if the key was absent."""
        full_key = self._translator.full_key(key)
        return self._translator.value(full_key, await self._snapshot.get(full_key, timeout=timeout), default)

    async def get_entry(self, key: Key, *, timeout: float | None = None) -> Entry[ValueT] | None:
        """Return the value, version and TTL that `key` had, or None. See `AsyncSnapshot.get_entry`."""
        full_key = self._translator.full_key(key)
        entry = await self._snapshot.get_entry(full_key, timeout=timeout)
        return None if entry is None else self._translator.entry(full_key, entry)

    async def multi_get(self, keys: Iterable[K], *, timeout: float | None = None) -> dict[K, ValueT | None]:
        """Return the values of several keys as a dict, with None for absent keys."""
        wanted = self._translator.full_keys(keys)
        return self._translator.values(wanted, await self._snapshot.multi_get(wanted.values(), timeout=timeout))

    @overload
    def scan(
        self,
        start: Key | None = ...,
        end: Key | None = ...,
        limit: int | None = ...,
        *,
        prefix: Key | None = ...,
        after: Key | None = ...,
        reverse: bool = ...,
        keys_only: Literal[False] = ...,
        timeout: float | None = ...,
    ) -> AsyncIterator[tuple[KeyT, ValueT]]: ...

    @overload
    def scan(
        self,
        start: Key | None = ...,
        end: Key | None = ...,
        limit: int | None = ...,
        *,
        prefix: Key | None = ...,
        after: Key | None = ...,
        reverse: bool = ...,
        keys_only: Literal[True],
        timeout: float | None = ...,
    ) -> AsyncIterator[KeyT]: ...

    def scan(
        self,
        start: Key | None = None,
        end: Key | None = None,
        limit: int | None = None,
        *,
        prefix: Key | None = None,
        after: Key | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        timeout: float | None = None,
    ) -> AsyncIterator[Any]:
        """Iterate over the pairs or keys in key order, like the namespace's `scan`."""
        translator, (low, high) = self._translator, self._range(start, end, prefix)
        options: dict[str, Any] = {
            "after": translator.full_after(after),
            "reverse": reverse,
            "timeout": timeout,
        }
        if keys_only:
            keys = self._snapshot.scan(low, high, limit, keys_only=True, **options)
            return (translator.key(key) async for key in keys)
        pairs = self._snapshot.scan(low, high, limit, keys_only=False, **options)
        return (translator.pair(*pair) async for pair in pairs)

    def list_keys(
        self,
        prefix: Key = b"",
        *,
        delimiter: Key = "/",
        after: Key | None = None,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> AsyncIterator[KeyT]:
        """Iterate over one level of a key hierarchy. See `AsyncShardClerk.list_keys`."""
        translator = self._translator
        full, options = translator.full_listing(prefix, delimiter, after)
        keys = self._snapshot.list_keys(full, limit=limit, timeout=timeout, **options)
        return (translator.key(key) async for key in keys)

    async def count(
        self,
        start: Key | None = None,
        end: Key | None = None,
        *,
        prefix: Key | None = None,
        timeout: float | None = None,
    ) -> int:
        """Return the number of keys, like the namespace's `count`."""
        return await self._snapshot.count(*self._range(start, end, prefix), timeout=timeout)

    def _range(self, start: Key | None, end: Key | None, prefix: Key | None) -> tuple[bytes, bytes]:
        """Return the range of full keys for a scan or a count.

        If the snapshot lies inside the namespace, an open bound stays open, and so means the snapshot's own.
        """
        low, high = self._translator.full_range(start, end, prefix)
        if self._is_inside and not prefix:
            return low if start else b"", high if end else b""
        return low, high
