"""The keys of a work queue. This module is pure.

    NAME/jobs/POSITION      The payload.
    NAME/jobs/POSITION/c    The claim: an empty value with a TTL, while a worker has the job.
    NAME/jobs/POSITION/n    The stamp: the number of attempts so far, and a random token of the last claim.
    NAME/dead/POSITION      The payload of a buried job, which has no attempts left.

A position is the job's due time in nanoseconds, followed by its id, both in hexadecimal. So jobs sort by their
due times, and the three keys of a job are adjacent.

A queue ignores every key that does not have exactly this form. So queues cannot overlap, even if one's name
begins with another's. The name needs no escaping, and a user's prefixes apply to it as they do to any key.

Servers recognize claims and stamps by this form, to accept them on low disks (`server/writes/low_space.py`).
"""

import re
from enum import Enum
from random import Random
from typing import NamedTuple

DUE_DIGITS = 16
ID_DIGITS = 20
POSITION_DIGITS = DUE_DIGITS + ID_DIGITS
# The end of the id of a job that was put with a delay. It has several digits, because those of the jobs that
# 0.17 has put are random. The last one must be odd.
DELAYED_SUFFIX = "de1"

_POSITION_AND_PART = re.compile(rb"[0-9a-f]{%d}(|/c|/n)" % POSITION_DIGITS)
_STAMP = re.compile(rb"(\d{1,9}) ")


class Part(Enum):
    """One of the three keys of a job. Its value is what follows the key of the payload."""

    PAYLOAD = b""
    CLAIM = b"/c"
    STAMP = b"/n"


class JobKey(NamedTuple):
    """A parsed key. `job` is the key of the payload, which identifies the job within the client."""

    job: bytes
    part: Part


class JobRange:
    """The keys of one list of a queue: those of its live jobs, or those of its buried jobs."""

    def __init__(self, prefix: bytes) -> None:
        self.start = prefix
        self.end = prefix + b"g"  # It follows all hexadecimal digits.

    def bound(self, due_ns: int) -> bytes:
        """Return the bound that precedes all jobs that are due at `due_ns` or later."""
        return self.start + b"%016x" % max(due_ns, 0)

    def key(self, due_ns: int, job_id: str) -> bytes:
        return self.bound(due_ns) + job_id.encode()

    def parse(self, key: bytes) -> JobKey | None:
        """Return the job and the part that a key belongs to, or None if it is not a key of this list."""
        if not key.startswith(self.start):
            return None
        match = _POSITION_AND_PART.fullmatch(key, len(self.start))
        if match is None:
            return None
        return JobKey(key[: match.start(1)], Part(match[1]))


class QueueKeys:
    """The two lists of the queue `name`."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.jobs = JobRange(name + b"/jobs/")
        self.buried = JobRange(name + b"/dead/")

    @property
    def longest_key(self) -> bytes:
        return stamp_key(self.jobs.key(0, "0" * ID_DIGITS))

    def buried_key(self, job: bytes) -> bytes:
        return self.buried.start + job[-POSITION_DIGITS:]


def claim_key(job: bytes) -> bytes:
    return job + Part.CLAIM.value


def stamp_key(job: bytes) -> bytes:
    return job + Part.STAMP.value


def due_ns_of(job: bytes) -> int:
    return int(job[-POSITION_DIGITS:-ID_DIGITS], 16)


def id_of(job: bytes) -> str:
    return job[-ID_DIGITS:].decode()


def was_delayed(job: bytes) -> bool:
    return job.endswith(DELAYED_SUFFIX.encode())


def new_stamp(attempts: int, rng: Random) -> bytes:
    return b"%d %016x" % (attempts, rng.getrandbits(64))


def attempts_in(stamp: bytes) -> int:
    """Return the number of attempts that a stamp records. A value that is not a stamp counts as none."""
    match = _STAMP.match(stamp)
    return 0 if match is None else int(match[1])
