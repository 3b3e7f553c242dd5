"""HTTP callers that retry as docs/addons/http.md advises, and record their operations in a workload's history.

A write with an Idempotency-Key is repeated at another proxy until it has a result, and is recorded as one
operation. Any other write is sent once. It is left out of the history if its error says that it was not
applied, so a read that shows its value is not linearizable.

The callers share the workload's keys with its clerks. A put or a delete could hide a duplicate there, so they
also append to keys that nothing overwrites. To see a run find duplicates, use
`python -m tests.chaos.run --idempotency-key drop`, or `change`.
"""

import asyncio
import json
from base64 import b64encode
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import count
from math import inf
from random import Random
from urllib.parse import quote

from shardkv.client import AsyncShardClerk
from tests.chaos.http_request import NoResponse, Request, Response, send
from tests.check.linearizability import NO_NUMBER, Operation
from tests.sim.loop import world_time
from tests.sim.workloads.mixed import Workload

WEIGHTS = {"get": 3, "put": 1, "put if": 2, "delete": 0.3, "delete if": 0.3, "append": 6, "incr": 2}
IDEMPOTENT_SHARE = 0.75  # This share of the writes has an Idempotency-Key.
TIMEOUTS_MS = (100, 1000, 3000, 8000)  # The values of Connect-Timeout-Ms.
GRACE_SECONDS = 1.0  # A caller waits this much longer than that, which is less than a proxy's longest pause.
MAX_PAUSE_SECONDS = 0.04  # The longest pause between two requests of a caller.
RETRIABLE_STATUSES = (429, 503, 504)
SHOWN = 5  # The report has at most this many examples of each violation.

# What the repetitions of a write do with its Idempotency-Key. All but the first are bugs that a run must find.
KEY_POLICIES = ("keep", "drop", "change")
REPEATED_AFTER_DEATH = f"were repeated after {NoResponse.BROKEN.value}"


@dataclass(frozen=True)
class Outcome:
    """What a caller knows about a write that may have been applied. `response` is None if it has no result."""

    response: Response | None
    called: float
    returned: float = inf

    @property
    def is_done(self) -> bool | None:
        return None if self.response is None else self.response.status < 300


class HttpCallers:
    def __init__(self, seed: int, work: Workload, key_policy: str = "keep") -> None:
        self._rng, self._work, self._key_policy = Random(seed), work, key_policy
        # The workload's range deletes reach from each of its keys to the next letter, so these sort before.
        self.append_only_keys = [key[:2] + b"http" for key in work.keys[::4]]
        self.writes = Counter[str]()  # This counts the writes by what happened to them.
        self._operations = 0
        self._unexpected: list[str] = []
        self._numbers = count()
        self._proxies: Sequence[str] = ()
        self._tasks: list[asyncio.Task[None]] = []
        self._stop = False

    def start(self, proxies: Sequence[str], callers: int) -> None:
        """`proxies` are the addresses of at least two HTTP proxies."""
        self._proxies = proxies
        self._tasks += [asyncio.create_task(self._run()) for _ in range(callers)]

    async def stop(self) -> None:
        """Let every caller finish its current operation. Raises the callers' errors."""
        self._stop = True
        await asyncio.gather(*self._tasks)

    async def read_all(self, clerk: AsyncShardClerk) -> None:
        """Read the keys that the workload does not know, so that no loss or duplicate goes unnoticed."""
        for key in self.append_only_keys:
            called = world_time()
            value = await clerk.get(key)
            self._work.history.append(Operation("get", key, None, value, called, world_time()))

    def verify(self) -> bool:
        """Print the counts and a verdict. The caller must also check the history for linearizability."""
        print(f"{self._operations:>8,}  operations of HTTP callers")
        for what, number in self.writes.most_common():
            print(f"{number:>8,}  HTTP writes {what}")
        problems = [f"UNEXPECTED HTTP RESPONSE: {text}" for text in self._unexpected[:SHOWN]]
        if duplicates := self._duplicates():
            problems.append(f"{len(duplicates)} HTTP WRITES WERE APPLIED TWICE, such as {duplicates[:SHOWN]}")
        if not self.writes[REPEATED_AFTER_DEATH]:
            problems.append(f"NOT JUDGED: no HTTP writes {REPEATED_AFTER_DEATH}")
        print("\n".join(problems) or "verdict: no repeated HTTP write was applied twice", flush=True)
        return not problems

    def _duplicates(self) -> list[bytes]:
        """The tokens of HTTP callers that a read has found more than once in a value."""
        values = {each.result for each in self._work.history if isinstance(each.result, bytes)}
        found = set[bytes]()
        for value in values:
            tokens = Counter(value.split(b";"))
            found |= {token for token, number in tokens.items() if number > 1 and token.startswith(b"h")}
        return sorted(found)

    # ---- Operations

    async def _run(self) -> None:
        rng = self._rng
        while not self._stop:
            key, token = rng.choice(self._work.keys), b"h%d;" % next(self._numbers)
            match rng.choices(list(WEIGHTS), list(WEIGHTS.values()))[0]:
                case "get":
                    await self._get(key)
                case "put":
                    self._record("put", key, token, None, await self._write(_plain("PUT", key, token)))
                case "put if":
                    await self._put_if(key, token)
                case "delete":
                    self._record("erase", key, None, None, await self._write(_plain("DELETE", key)))
                case "delete if":
                    await self._delete_if(key, token)
                case "append":
                    await self._append(rng.choice([key, rng.choice(self.append_only_keys)]), token)
                case "incr":
                    await self._incr(rng.choice(self._work.counters))
            await asyncio.sleep(rng.uniform(0, MAX_PAUSE_SECONDS))

    async def _get(self, key: bytes) -> Response | None:
        called = world_time()
        response = await self._send(self._rng.choice(self._proxies), _plain("GET", key))
        if isinstance(response, NoResponse) or response.status not in (200, 404):
            return None
        self._record("get", key, None, _value_of(response), Outcome(response, called, world_time()))
        return response

    async def _put_if(self, key: bytes, token: bytes) -> None:
        """No value is written twice, so a condition on the version is one on the value."""
        if (read := await self._get(key)) is None:
            return
        condition = {"If-Match": read.headers["ETag"]} if read.status == 200 else {"If-None-Match": "*"}
        if outcome := await self._write(replace(_plain("PUT", key, token), headers=condition)):
            self._record("cas", key, (_value_of(read), token), outcome.is_done, outcome)

    async def _delete_if(self, key: bytes, token: bytes) -> None:
        """The checker has no conditional delete, so this records what its result implies."""
        if (read := await self._get(key)) is None or read.status == 404:
            return
        outcome = await self._write(replace(_plain("DELETE", key), headers={"If-Match": read.headers["ETag"]}))
        if outcome is None:
            return
        if outcome.is_done is False:
            self._record("cas", key, (read.body, token), False, outcome)
            return
        if outcome.is_done:
            self._record("get", key, None, read.body, outcome)
        self._record("erase", key, None, None, outcome)

    async def _append(self, key: bytes, token: bytes) -> None:
        request = _connect("Append", key, value=b64encode(token).decode())
        self._record("append", key, token, None, await self._write(request))

    async def _incr(self, key: bytes) -> None:
        amount = self._rng.randint(1, 1 << 30)
        outcome = await self._write(_connect("Incr", key, by=amount))
        result: object = None
        if outcome is not None and outcome.response is not None:
            result = int(json.loads(outcome.response.body)["value"]) if outcome.is_done else NO_NUMBER
        self._record("incr", key, amount, result, outcome)

    def _record(self, kind: str, key: bytes, argument: object, result: object, outcome: Outcome | None) -> None:
        if outcome is not None:
            self._operations += 1
            self._work.unknown += outcome.response is None
            self._work.history.append(Operation(kind, key, argument, result, outcome.called, outcome.returned))

    # ---- Requests

    async def _write(self, request: Request) -> Outcome | None:
        """Returns None if the write was certainly not applied."""
        if self._rng.random() < IDEMPOTENT_SHARE:
            return await self._write_until_result(request)
        called = world_time()
        response = await self._send(self._rng.choice(self._proxies), request)
        if isinstance(response, Response) and _is_result(request, response):
            self.writes["without an Idempotency-Key had a result"] += 1
            return Outcome(response, called, world_time())
        if _may_be_applied(response):
            self.writes["without an Idempotency-Key have an unknown outcome"] += 1
            return Outcome(None, called)
        if isinstance(response, Response):
            self.writes["without an Idempotency-Key failed with may_be_applied: false"] += 1
        return None

    async def _write_until_result(self, request: Request) -> Outcome:
        proxy, called = self._rng.choice(self._proxies), world_time()
        header = self._new_idempotency_key()
        causes = set[str]()  # The failures after which the write may have been applied.
        while True:
            response = await self._send(proxy, replace(request, headers={**request.headers, **header}))
            if isinstance(response, Response) and _is_result(request, response):
                break
            if _may_be_applied(response):
                causes.add(response.value if isinstance(response, NoResponse) else "may_be_applied: true")
            await asyncio.sleep(self._rng.uniform(0, MAX_PAUSE_SECONDS))
            if not causes:
                called = world_time()  # No attempt so far may have an effect.
            proxy = self._rng.choice([other for other in self._proxies if other != proxy])
            if self._key_policy != "keep":
                header = self._new_idempotency_key() if self._key_policy == "change" else {}
        self.writes["with an Idempotency-Key had a result"] += 1
        self.writes.update(f"were repeated after {cause}" for cause in causes)
        return Outcome(response, called, world_time())

    def _new_idempotency_key(self) -> dict[str, str]:
        return {"Idempotency-Key": self._rng.randbytes(16).hex()}

    async def _send(self, proxy: str, request: Request) -> Response | NoResponse:
        timeout_ms = self._rng.choice(TIMEOUTS_MS)
        request = replace(request, headers={**request.headers, "Connect-Timeout-Ms": str(timeout_ms)})
        response = await send(proxy, request, timeout_ms / 1000 + GRACE_SECONDS)
        is_error = isinstance(response, Response) and not _is_result(request, response)
        if is_error and response.status not in RETRIABLE_STATUSES:
            self._unexpected.append(f"{request}: {response.status} {response.body!r}")
        return response


def _plain(method: str, key: bytes, body: bytes = b"") -> Request:
    return Request(method, f"/v1/kv/{quote(key, safe='')}", body)


def _connect(method: str, key: bytes, **fields: object) -> Request:
    body = json.dumps({"key": b64encode(key).decode(), **fields}).encode()
    return Request("POST", f"/shardkv.shardkv.KV/{method}", body, {"Content-Type": "application/json"})


def _value_of(response: Response) -> bytes | None:
    return response.body if response.status == 200 else None


def _is_result(request: Request, response: Response) -> bool:
    """Whether the response shows that the operation was executed, even if the key's state made it fail."""
    if response.status == 404:
        return request.method == "GET"
    if response.status == 412:
        return "If-Match" in request.headers or "If-None-Match" in request.headers
    return response.status in (200, 204) or response.headers["shardkv-error"] == "not-a-number"


def _may_be_applied(failure: Response | NoResponse) -> bool:
    if isinstance(failure, NoResponse):
        return failure is not NoResponse.NOT_SENT
    return json.loads(failure.body)["may_be_applied"]
