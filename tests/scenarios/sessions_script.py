"""The commands of the session scenarios. They connect a client's `Session` with a group's state machine.

The script plays the network and Raft: `send` commits one attempt of a write to the log, and `receive` lets its
reply reach the client. A write is named by its sequence number.
"""

from random import Random

from shardkv.client.core.operations import DETACHED, Operation, Session
from shardkv.client.core.requests import pack_increment
from shardkv.raft.machine import STAMP
from shardkv.raft.protocol.messages import Entry, EntryKind
from shardkv.state import commands, layout
from shardkv.storage.memory import MemoryEngine
from shardkv.wire.kv import frames
from shardkv.wire.sessions import SessionEntry
from tests.sim.environment.disk import SimDisk
from tests.state.one_machine import CREATED, learn, member, value_at

SHARD = 1
MINUTE_MS = 60_000
START_MS = 1_700_000_000_000


def show_reply(status, value):
    return f"{frames.Status(status).name} {value.decode()}".strip()


def new_machine():
    return member(MemoryEngine(SimDisk(Random(0)).open()))


class SessionsScript:
    def __init__(self):
        self.output = []
        self._log = []
        self._now_ms = START_MS
        self._session = Session(b"clerk", SHARD)
        self._writes = {}

    def start(self):
        """Start a group that serves all keys in one shard."""
        self._machine = new_machine()
        self._commit(learn(CREATED))

    def _commit(self, command):
        entry = Entry(len(self._log) + 1, 1, EntryKind.COMMAND, STAMP.pack(self._now_ms, 0) + command)
        self._log.append(entry)
        return self._machine.apply([entry])[0]

    def _commit_write(self, write, session_id, acked_below):
        kinds = bytes([write.kind])
        section = frames.pack_section(
            SHARD, session_id, acked_below, kinds, [write.seq], [write.key], [write.value]
        )
        frame = frames.pack_frame(
            frames.WRITE, 0, write.issued_ms, [section], version=frames.version_for(kinds)
        )
        _, (reply,) = frames.unpack_reply(self._commit(commands.frame(frame, 1 << 20)))
        return show_reply(reply.statuses[0], reply.values[0])

    def _new_write(self, kind, key, value):
        write = Operation(kind, key, value, 0.0, DETACHED)
        write.issued_ms = self._now_ms
        return write

    # ---- The client

    def incr(self, key):
        """Give an increment its sequence number and its issue time, but do not send it yet."""
        write = self._new_write(frames.INCR, key.encode(), pack_increment(1))
        self._session.assign_numbers([write])
        self._writes[write.seq] = write
        self.output.append(f"this is write {write.seq}")

    def send(self, seq):
        """An attempt of this write reaches the leader, and is committed. The client has no reply yet."""
        reply = self._commit_write(self._writes[seq], self._session.id, self._session.acked_below)
        self.output.append(f"the group replies {reply}")

    def receive(self, seq):
        """The reply to this write reaches the client."""
        self._session.finish([seq])
        self.output.append(f"the client's acked_below is {self._session.acked_below}")

    # ---- The group

    def fail_over(self):
        """Continue with another replica, which has only applied the same log."""
        self._machine = new_machine()
        self._machine.apply(self._log)

    def wait(self, minutes):
        """Let time pass. Another client writes once a minute, because only entries advance a group's time."""
        for _ in range(minutes):
            self._now_ms += MINUTE_MS
            self._commit_write(self._new_write(frames.PUT, b"other", b""), frames.NO_SESSION, 0)

    # ---- Inspection

    def get(self, key):
        value = value_at(self._machine, key.encode())
        self.output.append(f"{key} is absent" if value is None else f"{key} = {value.decode()}")

    def session_entry(self):
        """Show what the group has stored about the client's session."""
        stored = self._machine.engine.get(layout.session_key(SHARD, self._session.id))
        if stored is None:
            self.output.append("the group has no entry for the session")
            return
        entry = SessionEntry.decode(stored)
        replies = [f"{seq}: {show_reply(reply[0], reply[1:])}" for seq, reply in sorted(entry.replies.items())]
        minute = (entry.used_ms - START_MS) // MINUTE_MS
        self.output.append(f"acked_below {entry.acked_below}  used in minute {minute}  [{', '.join(replies)}]")
