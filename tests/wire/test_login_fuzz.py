"""Fuzzing of logins: no call succeeds without a valid login, whatever arrives on a new stream, in whatever
pieces.

Hypothesis generates the other end's messages from valid, corrupted and replayed ones, and from noise. Both ends
of the stream are the real code, on a transport that only records the written bytes.
"""

import asyncio
from random import Random

from hypothesis import given, settings
from hypothesis import strategies as st

from shardkv.wire.calls import Code, reject
from shardkv.wire.rpc.dialer import Connection, _ClientStream
from shardkv.wire.rpc.handshake import Authenticator, Channel, ClientHandshake, HandshakeRejected
from shardkv.wire.rpc.server_stream import ServerStream
from shardkv.wire.rpc.stream import CALL, MESSAGE, PING, RECORD, SMALL_PAYLOAD_BYTES, Parser
from shardkv.wire.security.auth import LOGIN, AllowAll, AuthState, Caller, Credentials, Login
from shardkv.wire.security.secrets import Secrets
from tests.helpers.cases import examples
from tests.sim.loop import logging_disabled, run
from tests.wire.raw_records import anonymous_hello, damage
from tests.wire.streams import EVERYBODY, SECRET, TOKEN, USERS, A, Memory, node
from tests.wire.untracked import untracked_stream

ADDRESS = "127.0.0.1:1"
PEOPLE: list[Credentials] = [None, Login("app", "a guess"), Login("nobody", TOKEN), node(A, "a guess")]
PEOPLE += EVERYBODY
GREETER = Authenticator(A, Secrets([SECRET]), (), USERS.get)
SEEDS = st.integers(0, 1 << 32)


class KnownOnly(AllowAll):
    """Admits callers who have proven any secret."""

    def auth_state(self, caller: Caller) -> tuple[AuthState, str]:
        return (AuthState.KNOWN if caller.name else AuthState.UNAUTHENTICATED), caller.name

    def rejection(self, caller: Caller, method: str, payload: bytes) -> bytes | None:
        return None if caller.name else reject(Code.DENIED, "who are you?")


def record(kind: int, method: str, payload: bytes) -> bytes:
    return RECORD.pack(kind, 7, len(method), len(payload)) + method.encode() + payload


class FuzzedStream:
    """One stream to a server, with the messages that its client may send next."""

    old_proof = bytes(32)  # A valid proof from another stream.

    def __init__(self) -> None:
        self.served: list[str] = []
        self.stream = untracked_stream(GREETER, self._serve, self._posted, KnownOnly())
        self.transport = Memory(self.stream)
        self._dialling: ClientHandshake | None = None
        self.is_sound = True  # Whether everything sent so far is what a real client sends.
        self.proof = b""  # The valid proof, once it has been sent.

    async def _serve(self, method: str, payload: bytes) -> bytes:
        self.served.append(self.stream.caller.name)
        return b"\0" + payload

    def _posted(self, method: str, payload: bytes, stream: ServerStream) -> None:
        self.served.append(stream.caller.name)

    def next(self, step: str, rng: Random) -> bytes:
        match step:
            case "hello":
                self.is_sound = self.is_sound and self._dialling is None
                self._dialling = ClientHandshake(rng.choice(PEOPLE), "c", ADDRESS, None)
                return self._dialling.begin(Channel(peer=ADDRESS))
            case "proof":
                proof = self._proof()
                self.is_sound = self.is_sound and proof != b"" and not self.proof
                if proof:
                    self.proof = FuzzedStream.old_proof = proof
                return record(CALL, LOGIN, proof)
            case "old proof":
                self.is_sound = False
                return record(CALL, LOGIN, FuzzedStream.old_proof)
            case "noise":
                self.is_sound = False
                return rng.randbytes(rng.randrange(1, 200))
        self.is_sound = self.is_sound and (self.proof != b"" or step == "ask")
        if step == "large":
            return record(CALL, "kv.write", bytes(rng.randrange(SMALL_PAYLOAD_BYTES, 40_000)))
        return record({"call": CALL, "post": MESSAGE, "ask": PING}[step], "kv.read", b"key")

    def _proof(self) -> bytes:
        parser = Parser()
        parser.feed(self.transport.written)
        welcome = parser.hello() if self._dialling is not None else None
        if self._dialling is None or welcome is None:
            return b""
        try:
            return self._dialling.verify_welcome(*welcome, Channel(peer=ADDRESS))
        except HandshakeRejected:
            return b""


STEPS = st.sampled_from(["hello", "proof", "old proof", "call", "post", "ask", "large", "noise"])


@settings(deadline=None, max_examples=examples(200))
@given(steps=st.lists(st.tuples(STEPS, st.sampled_from([False, False, False, True])), max_size=6), seed=SEEDS)
def test_no_call_gets_through_before_a_proof(steps: list[tuple[str, bool]], seed: int) -> None:
    async def main() -> None:
        rng, visit = Random(seed), FuzzedStream()
        sound = [("hello", False), ("proof", False)][: seed % 3]  # A valid beginning lets some runs get far.
        for step, is_damaged in sound + steps:
            before, sent = visit.proof, visit.next(step, rng)
            if is_damaged and (damaged := damage(sent, rng)) != sent:
                visit.is_sound, sent = False, damaged
                # The header around the proof may be corrupt, and the login is still proven.
                if visit.proof not in sent:
                    visit.proof = before
            while sent and not visit.transport.closed:
                size = rng.randrange(1, 9_000)
                visit.stream.data_received(sent[:size])
                sent = sent[size:]
                if not visit.proof:
                    assert len(visit.stream._parser) <= SMALL_PAYLOAD_BYTES + 9_000, (
                        "an unauthenticated caller's bytes are not buffered"
                    )
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            if not visit.proof:
                assert not visit.served and not visit.stream.caller.name, "nothing was proven"
        if visit.proof and visit.is_sound:
            assert not visit.transport.closed
            visit.stream.data_received(record(CALL, "kv.read", b"the last"))
            await asyncio.sleep(0)
            await asyncio.sleep(0)
            assert visit.transport.written.endswith(b"\0the last"), "an authenticated caller is served"
        visit.transport.abort()

    with logging_disabled():
        run(main())


@settings(deadline=None, max_examples=examples(150))
@given(
    who=st.sampled_from(EVERYBODY),
    seed=SEEDS,
    answer=st.sampled_from(["sound", "damaged", "impostor", "noise"]),
)
def test_no_call_leaves_before_the_server_has_proven_itself(who: Credentials, seed: int, answer: str) -> None:
    async def main() -> None:
        rng = Random(seed)
        connection = Connection(ADDRESS, lambda: "c", lambda: None, None, who, None)
        connection._stream = stream = _ClientStream(connection, ClientHandshake(who, "c", ADDRESS, None))
        transport = Memory(stream)
        hello = transport.written
        transport.forget()
        stream.send_record(CALL, 1, "kv.write", b"the value")
        parser = Parser()
        parser.feed(hello)
        sent = parser.hello()
        assert sent is not None
        secrets = rng.choice([Secrets(), Secrets(["a guess"])])
        greeter = Authenticator(A, secrets, (), lambda name: None) if answer == "impostor" else GREETER
        reply = sound = greeter.greet(*sent, Channel(own=ADDRESS)).reply
        if answer == "damaged":
            reply = damage(sound, rng)
        elif answer == "noise":
            reply = rng.choice([rng.randbytes(100), anonymous_hello("c"), hello])
        is_proven = answer in ("sound", "damaged") and reply.startswith(sound)
        while reply and not transport.closed:
            size = rng.randrange(1, len(reply) + 1)
            stream.data_received(reply[:size])
            reply = reply[size:]
        assert (b"the value" in transport.written) == is_proven
        assert is_proven or not transport.written, "the client sends no proof either"
        await connection.close()

    with logging_disabled():
        run(main())
