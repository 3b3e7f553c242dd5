"""Celery's result backend: a result is a key with a TTL, and a caller that waits for it watches that key.

Celery's `KeyValueStoreBackend` builds most operations on `get`, `mget`, `set` and `delete`. They use the clerk,
and the keys that `store.py` lists. A task's *meta* is Celery's record of its state and result. `waiting.py`
waits for results, and `outages.py` says which calls are repeated during an outage.

A *chord* is a group of tasks, its *header*, followed by a *callback* that gets all their results. `chords.py`
stores its state. Celery drives it with these calls:

    apply_chord           the sender begins the chord
    set_chord_size        the sender says how many members the header has
    add_to_chord          a running member adds another one
    on_chord_part_return  a member has finished; the first to find the chord complete sends the callback
"""

import logging
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import maybe_signature
from celery.result import GroupResult, result_from_tuple

from shardkv import ValueTooLarge
from shardkv_addons.celery import internals
from shardkv_addons.celery.chords import Chord, CompleteChord
from shardkv_addons.celery.errors import TaskBuried, TooLarge, is_provisional, too_large
from shardkv_addons.celery.masking import without_token
from shardkv_addons.celery.options import TUNING, reject_backend_options
from shardkv_addons.celery.outages import OUTAGE_ERRORS, outlast_outage, outlast_outage_in_task
from shardkv_addons.celery.store import open_store
from shardkv_addons.celery.waiting import Meta, ResultWaiter

DEFAULT_INTERVAL = 0.5  # Celery's default for the seconds between two calls of `on_interval`.

log = logging.getLogger("shardkv.celery.backend")


class Backend(KeyValueStoreBackend):
    """The result backend for `shardkv://` URLs. Raises ImproperlyConfigured for invalid settings."""

    supports_autoexpire = True
    supports_native_join = True
    supports_result_compression = True

    def __init__(self, app: Any, url: str | None = None, **kwargs: Any) -> None:
        reject_backend_options(app.conf.result_backend_transport_options or {})
        self._store = open_store(url, "result_backend")
        self._clerk = self._store.clerk
        self.task_keyprefix = self._store.folder("results")
        self.group_keyprefix = self._store.folder("groups")
        super().__init__(app=app, url=url, **kwargs)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        return self.url if include_password else without_token(self.url)

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, OUTAGE_ERRORS)

    # ---- Keys

    def get(self, key: bytes) -> bytes | None:
        return outlast_outage_in_task(partial(self._clerk.get, key))

    def mget(self, keys: list[bytes]) -> dict[bytes, bytes | None]:
        return outlast_outage_in_task(partial(self._clerk.multi_get, keys))

    def set(self, key: bytes, value: bytes | str) -> None:
        try:
            outlast_outage_in_task(partial(self._clerk.put, key, value, ttl=self.expires or None))
        except ValueTooLarge as error:
            raise too_large(f"the value of {key!r}", error) from None

    def delete(self, key: bytes) -> None:
        outlast_outage_in_task(partial(self._clerk.delete, key))

    # ---- Storing results

    def _store_result(
        self, task_id: str, result: Any, state: str, traceback: Any = None, request: Any = None, **kwargs: Any
    ) -> Any:
        try:
            self._store_meta(task_id, result, state, traceback, request)
        except TooLarge as error:
            if state not in states.EXCEPTION_STATES:
                raise  # Celery stores this error as the task's failure.
            # The failure itself is too large. Without a smaller one, the task would stay PENDING.
            self._store_meta(task_id, self.encode_result(error, state), state, None, None)
        return result

    def _store_meta(self, task_id: str, result: Any, state: str, traceback: Any, request: Any) -> None:
        meta = self._get_result_meta(result=result, state=state, traceback=traceback, request=request)
        meta["task_id"] = task_id
        try:
            self._write_meta(task_id, meta)
        except TooLarge:
            children = meta["children"]
            if not children:
                raise
            # The task has done its work, and must not fail because of Celery's own list of its subtasks.
            self._write_meta(task_id, {**meta, "children": []})
            if state in states.READY_STATES:
                log.warning(
                    "the result of task %s has no room for its subtasks (%d), so its `children` is empty: "
                    "set trail=False on the task, and return the ids that you need",
                    task_id,
                    len(children),
                )

    def _write_meta(self, task_id: str, meta: Meta) -> None:
        write = partial(self._write_unless_successful, self.get_key_for_task(task_id), self.encode(meta))
        try:
            if meta["status"] == states.RETRY:
                # A later state replaces this one. A cold shutdown stores it too, and must not wait or fail.
                _try_once(write)
            else:
                outlast_outage(write, self.max_retries)
        except ValueTooLarge as error:
            raise too_large(f"the result of task {task_id}", error) from None

    def _write_unless_successful(self, key: bytes, value: bytes | str) -> None:
        """Write a task's state. As in Celery's other backends, a second run does not replace a success."""
        # `cas` writes only if the key's value is still `stored`. None means that the key is absent.
        stored = None
        while not self._clerk.cas(key, stored, value, ttl=self.expires or None):
            stored = self._clerk.get(key)
            if stored is not None and not self._may_replace(self.decode(stored)["status"], value):
                return

    def _may_replace(self, stored_state: str, value: bytes | str) -> bool:
        if stored_state == states.SUCCESS:
            return False
        # A worker that was taken for dead may have stored the task's own failure just before the burial.
        return stored_state not in states.READY_STATES or not isinstance(
            self.decode_result(value)["result"], TaskBuried
        )

    # ---- Waiting for results

    def wait_for_pending(
        self,
        result: Any,
        timeout: float | None = None,
        interval: float = DEFAULT_INTERVAL,
        no_ack: bool = True,
        on_message: Callable[[Meta], None] | None = None,
        on_interval: Callable[[], None] | None = None,
        callback: Any = None,
        propagate: bool = True,
    ) -> Any:
        meta = self.wait_for(result.id, timeout, interval, no_ack, on_interval, on_message)
        internals.cache_meta(result, meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def wait_for(
        self,
        task_id: str,
        timeout: float | None = None,
        interval: float = DEFAULT_INTERVAL,
        no_ack: bool = True,
        on_interval: Callable[[], None] | None = None,
        on_message: Callable[[Meta], None] | None = None,
    ) -> Meta:
        _, meta = next(self.get_many([task_id], timeout, interval, no_ack, on_message, on_interval))
        if on_interval is not None and meta["status"] in states.PROPAGATE_STATES:
            on_interval()  # It raises the error of a failed parent task, which callers expect to get instead.
        return meta

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = DEFAULT_INTERVAL,
        no_ack: bool = True,
        on_message: Callable[[Meta], None] | None = None,
        on_interval: Callable[[], None] | None = None,
        max_iterations: int | None = None,
        READY_STATES: frozenset[str] = states.READY_STATES,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield each task's record once it is ready. An outage does not end the wait before its timeout."""
        self._ensure_not_eager()
        keys = {self.get_key_for_task(task_id): task_id for task_id in task_ids}
        waiter = ResultWaiter(self._clerk, keys, self.decode_result, READY_STATES, on_message)
        return waiter.ready_results(timeout, interval or DEFAULT_INTERVAL, on_interval, max_iterations)

    # ---- Chords

    def _chord(self, group_id: str) -> Chord:
        # On Redis, each member renews the TTL. Ours runs from the start, so a short one would end a live chord.
        configured_ttl = self.prepare_expires(self.app.conf.get("result_chord_expires") or 0)
        return Chord(self._store, group_id, max(configured_ttl, TUNING.chord_ttl_seconds))

    def apply_chord(self, header_result_args: tuple[Any, ...], body: Any, **kwargs: Any) -> None:
        group_id, members = header_result_args[:2]
        header = None
        # Looking into a lazy header would run its generator to the end before the first member is sent.
        if not internals.is_lazy(members) and any(isinstance(member, GroupResult) for member in members):
            header = self.encode(self.app.GroupResult(*header_result_args).as_tuple())
        try:
            outlast_outage_in_task(partial(self._chord(group_id).begin, header))
        except ValueTooLarge as error:
            raise too_large(f"the header of chord {group_id}", error) from None

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        outlast_outage_in_task(partial(self._chord(group_id).set_size, chord_size))

    def add_to_chord(self, group_id: str, result: Any) -> None:
        outlast_outage_in_task(partial(self._chord(group_id).add_member, str(result.id)))

    def on_chord_part_return(self, request: Any, state: str, result: Any, **kwargs: Any) -> None:
        if not request.group or not request.id:
            return
        chord = self._chord(request.group)
        if is_provisional(result):
            self._fail_provisionally(chord, request, result)
            return
        try:
            is_complete = self._record_member(chord, request, state, result)
        except ValueTooLarge as error:
            failure = too_large(f"the result of task {request.id}", error)
            is_complete = self._record_member(chord, request, states.FAILURE, failure)
        if not is_complete:
            return
        is_sender = outlast_outage(partial(chord.elect_sender, str(request.id)), self.max_retries)
        complete = outlast_outage(chord.read, self.max_retries) if is_sender else None
        if complete is not None:
            # The state is deleted last. If this worker dies before that, a redelivery sends the callback again.
            self._send_callback(maybe_signature(request.chord, app=self.app), complete)
            outlast_outage(chord.finish, self.max_retries)

    def on_chord_part_put_back(self, group_id: str, task_id: str) -> bool:
        """Note that a buried member runs again, and return whether the chord can now complete."""
        return self._chord(group_id).put_back(task_id)

    def _fail_provisionally(self, chord: Chord, request: Any, error: Exception) -> None:
        """Fail the callback, but keep the chord's state, so that the member's real result can complete it."""
        is_waiting = partial(chord.is_waiting_for, str(request.id), request.group_index)
        if not outlast_outage(is_waiting, self.max_retries):
            return
        if not outlast_outage(partial(chord.bury, str(request.id)), self.max_retries):
            return
        cause = error.__cause__ if isinstance(error, exceptions.ChordError) else error
        try:
            raise exceptions.ChordError(f"Dependency {request.id} raised {error!r}") from cause
        except exceptions.ChordError as failure:  # Celery takes the traceback from the current exception.
            self.chord_error_from_stack(maybe_signature(request.chord, app=self.app), failure)

    def _record_member(self, chord: Chord, request: Any, state: str, result: Any) -> bool:
        """Record the outcome of one member, and return whether the chord is complete."""
        outcome = self.encode([request.id, state, self.encode_result(result, state)])
        record = partial(chord.record, str(request.id), request.group_index, outcome)
        return outlast_outage(record, self.max_retries)

    def _send_callback(self, callback: Any, chord: CompleteChord) -> None:
        try:
            callback.delay(self._values(chord))
        except Exception as error:
            failure = error
            if not isinstance(error, exceptions.ChordError):
                failure = exceptions.ChordError(f"Callback error: {error!r}")
                failure.__cause__ = error
            log.error("the callback %s of a chord is not run: %s", callback.id, failure)
            self.chord_error_from_stack(callback, failure)

    def _values(self, chord: CompleteChord) -> list[Any]:
        """Return the argument of the chord's callback. Raises ChordError if a member has failed."""
        outcomes = [self.decode(outcome) for outcome in chord.outcomes]
        for task_id, state, value in outcomes:
            if state in states.PROPAGATE_STATES:
                error = self.exception_to_python(value)
                raise exceptions.ChordError(f"Dependency {task_id} raised {error!r}") from error
        if chord.header is None:
            return [value for _, _, value in outcomes]
        header = result_from_tuple(self.decode(chord.header), self.app)
        return self._nested_value(header, {task_id: value for task_id, _, value in outcomes})

    def _nested_value(self, result: Any, values: dict[str, Any]) -> Any:
        """Arrange the members' values as the header is: the callback expects a list for each nested group."""
        if isinstance(result, GroupResult):
            return [self._nested_value(member, values) for member in result.results]
        if result.id in values:
            return values[result.id]
        # Another task has reported in this member's place, so only its stored result has the value.
        return result.get(timeout=self.app.conf.result_chord_join_timeout, disable_sync_subtasks=False)


def _try_once(write: Callable[[], None]) -> None:
    try:
        write()
    except OUTAGE_ERRORS as error:
        log.warning("the state RETRY of a task is not stored: %s", error)
