"""The cluster's secret is renewed without a restart, and the old one does not reveal the new one."""

import asyncio
import errno
import os
from base64 import b64encode
from collections.abc import Sequence
from pathlib import Path

import pytest

from shardkv.wire.calls import Code, Unreachable, ok_reply, parse_reply, reject
from shardkv.wire.rpc.dialer import Connection
from shardkv.wire.rpc.handshake import Authenticator
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security import secret_rotation
from shardkv.wire.security.auth import Login, NodeLogin
from shardkv.wire.security.sealing import unseal
from shardkv.wire.security.secret_rotation import RotationFailed, SecretRotation, Step, secrets_after
from shardkv.wire.security.secrets import MAX_SECRETS, Secrets, Verifier, key_id
from shardkv_ops.process import secret_file
from shardkv_ops.process.secret_file import BadSecretFile, SecretFile, fresh_secret, read_secrets, write_secrets
from tests.helpers.cases import cases
from tests.helpers.waiting import eventually
from tests.sim.loop import run
from tests.wire.streams import TOKEN, A, B, Server, dialled, run_scenario


class Processes(Dialer):
    """See `Dialer`. A call arrives only if its sender proves a secret that the receiver accepts."""

    def __init__(self, count: int) -> None:
        self.secrets = {f"p{n}:1": Secrets(["old"]) for n in range(count)}
        self.renewals = {
            address: SecretRotation(known, self.saver(known), self) for address, known in self.secrets.items()
        }
        self.dialling = "p0:1"
        self.calls: list[bytes] = []
        self.down: dict[str, int] = {}  # A process goes down after this many calls to it.

    def saver(self, known: Secrets):  # type: ignore[no-untyped-def]
        async def keep(secrets: Sequence[str]) -> None:
            known.replace(secrets)
            self.check()

        return keep

    def check(self) -> None:
        for one in self.secrets.values():
            assert all(other.accepts(key_id(one.first)) for other in self.secrets.values())

    async def call(self, address: str, method: str, payload: bytes, timeout: float) -> bytes:
        assert method == secret_rotation.METHOD
        self.down[address] = self.down.get(address, 1000) - 1
        if self.down[address] < 0:
            raise Unreachable("it is down")
        assert self.secrets[address].accepts(key_id(self.secrets[self.dialling].first))
        self.calls.append(payload)
        await asyncio.sleep(0)
        return await self.renewals[address].handle(payload)

    async def close(self) -> None: ...


def test_all_processes_accept_each_other_throughout_and_the_old_secret_is_useless_afterwards() -> None:
    async def main() -> None:
        processes = Processes(5)
        await processes.renewals["p0:1"].rotate(processes.secrets, "p0:1")
        (only,) = {tuple(known) for known in processes.secrets.values()}
        assert len(only) == 1 and only[0] != "old"
        for payload in processes.calls:  # An eavesdropper who has the old secret has recorded these.
            assert only[0].encode() not in payload
            if payload:
                with pytest.raises(ValueError, match="crypted"):
                    unseal(Secrets(["old"]), "renewal ", payload[secret_rotation.KEY_BYTES :])

    asyncio.run(main())


@pytest.mark.parametrize("calls", cases([2, 5, 0, 1, 3, 4, 6], fast=2))
def test_a_process_that_dies_during_a_renewal_is_named_and_none_is_locked_out(
    calls: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(secret_rotation, "RPC_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(secret_rotation, "STEP_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(secret_rotation, "RETRY_SECONDS", 0.01)

    async def main() -> None:
        processes = Processes(4)
        for _ in range(MAX_SECRETS + 2):  # Each attempt leaves a secret behind.
            processes.down = {"p2:1": calls}
            with pytest.raises(RotationFailed, match="p2:1"):
                await processes.renewals["p0:1"].rotate(processes.secrets, "p0:1")
            processes.check()
        processes.down, processes.dialling = {}, "p1:1"  # Another controller leads now.
        await processes.renewals["p1:1"].rotate(processes.secrets, "p1:1")
        assert len({tuple(known) for known in processes.secrets.values()}) == 1

    asyncio.run(main())


def test_a_process_whose_secret_file_is_on_a_read_only_disk_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is the case below /etc, where systemd lets a service write nothing."""
    processes = Processes(2)

    def read_only(*_: object, **__: object) -> None:
        raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    async def keep(secrets: Sequence[str]) -> None:
        write_secrets(tmp_path / "secret", secrets)

    monkeypatch.setattr(os, "open", read_only)
    processes.renewals["p1:1"] = SecretRotation(processes.secrets["p1:1"], keep, processes)
    for dialling in ("p0:1", "p1:1"):
        processes.dialling = dialling
        with pytest.raises(
            RotationFailed, match=r"p1:1 .*cannot write its secret file \(Read-only.*/secret\): move"
        ):
            asyncio.run(processes.renewals[dialling].rotate(processes.secrets, dialling))
        processes.check()


def test_the_steps_of_a_renewal_may_be_repeated() -> None:
    known = ["a", "b", "c", "d"]
    for step, expected in (
        (Step.ADD, ["a", "b", "c", "x"]),
        (Step.FIRST, ["x", "a", "b", "c"]),
        (Step.ONLY, ["x"]),
    ):
        known = secrets_after(step, known, "x")
        assert known == expected == secrets_after(step, known, "x")
    assert secrets_after(Step.ADD, ["x"], "x") == ["x"], "a late step changes nothing"


def test_an_unknown_step_is_rejected() -> None:
    async def main() -> None:
        processes = Processes(1)
        for payload in (b"x", bytes(32), b"k" * 80):
            assert parse_reply(await processes.renewals["p0:1"].handle(payload))[0] is Code.BAD_REQUEST
        assert list(processes.secrets["p0:1"]) == ["old"]

    asyncio.run(main())


def test_a_connection_uses_the_new_secret_before_the_old_one_is_rejected() -> None:
    """If all streams to a leader broke at once, the group would elect another."""

    async def scenario() -> None:
        server = await Server(secrets=Secrets(["old", "new", "newest"])).open()
        secrets, broke = Secrets(["old", "new"]), list[str]()
        connection = Connection(
            server.address, lambda: "c", lambda: broke.append("the stream"), None, NodeLogin(B, secrets)
        )
        secrets.on_first_change.append(connection.log_in_again)
        assert await connection.call("echo", b"1", 5) == b"\0" + b"1"
        by_old, early, lost = server.streams[0], list[object](), list[object]()
        connection.start_call("echo", b"2", 20, early.append)
        secrets.replace(["new", "old"])
        assert await connection.call("echo", b"3", 5) == b"\0" + b"3"
        await eventually(lambda: early == [b"\0" + b"2"], seconds=30)
        assert (by_old.caller.key, server.caller.key) == (key_id("old"), key_id("new"))

        connection.start_call("echo", b"4", 20, lost.append)
        secrets.replace(["newest", "new", "old"])
        server.streams[1].abort()  # The stream breaks before the server has read the call.
        await eventually(lambda: lost, seconds=30)
        assert isinstance(lost[0], Unreachable) and not broke
        await connection.close()
        server.close()

    run_scenario(scenario)


def test_a_denied_new_login_denies_only_the_calls_that_were_not_sent() -> None:
    """After a denial, a caller may report that a write had no effect, or send a poll again as it was."""

    async def scenario() -> None:
        server = await Server().open()
        async with dialled(server.address, Login("app", TOKEN)) as connection:
            sent = asyncio.create_task(connection.call("slow", b"", 20))
            await eventually(lambda: server.calls, seconds=30)
            server.greeter = Authenticator(A, Secrets(), (), {"app": Verifier.of("another token")}.get)
            connection.log_in_again()
            assert parse_reply(await connection.call("echo", b"", 20))[0] is Code.DENIED
            with pytest.raises(Unreachable) as failed:
                await sent
            assert failed.value.was_sent
        server.may_answer.set()
        server.close()

    run_scenario(scenario)


def test_only_secrets_in_a_secret_file_open_the_cluster(tmp_path):
    """A comment, or a word that a person has typed, must never be a valid login."""
    file, mine, made_by_hand = tmp_path / "secret", fresh_secret(), b64encode(bytes(range(32))).decode()
    file.write_text(f"# our secret\n\n  {mine}  \n\t{made_by_hand}\n{'0f' * 32}\n")
    assert read_secrets(file) == [mine, made_by_hand, "0f" * 32]
    write_secrets(file, [mine])
    assert file.read_text() == f"# our secret\n{mine}\n"
    for line in (
        "x",
        "our secret",
        "our secret and its long explanation",
        f"{mine} # ours",
        "-" * 40,
        f"{'-' * 20}ours{'-' * 20}",
    ):
        file.write_text(f"{mine}\n{line}\n")
        with pytest.raises(BadSecretFile, match=r"secret: line 2 is not a secret") as refused:
            read_secrets(file)
        assert line == "x" or line not in str(refused.value)
    for text, why in (("# nothing\n", "no secret"), (f"{mine}\n" * 5, "at most 4"), ("", "no secret")):
        file.write_text(text)
        with pytest.raises(BadSecretFile, match=why):
            read_secrets(file)


def test_a_corrupt_secret_file_changes_no_secret_of_a_running_process(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(secret_file, "WATCH_SECONDS", 0.005)
    file, mine, following = tmp_path / "secret", fresh_secret(), fresh_secret()

    async def scenario():
        known = Secrets([mine])
        watching = asyncio.create_task(SecretFile(file, known).watch())
        file.write_text(f"# ours\n{mine}\nour guess\n")
        await eventually(lambda: "line 3 is not a secret" in caplog.text, seconds=30)
        assert list(known) == [mine] and "guess" not in caplog.text
        file.write_text(f"# ours\n{following}\n")
        await eventually(lambda: list(known) == [following], seconds=30)
        watching.cancel()

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("reply", "reason", "unreachable"),
    [
        (None, "does not answer", "p1:1"),
        (reject(Code.DENIED, "no"), "rejects the cluster's secret: copy the secret file", ""),
        (reject(Code.BAD_REQUEST, "no such call"), "does not accept a new secret: BAD_REQUEST no such", ""),
        (ok_reply(b"not a key"), "does not accept a new secret", ""),
    ],
)
def test_a_renewal_that_cannot_begin_gives_the_reason_and_changes_nothing(reply, reason, unreachable) -> None:
    async def handle(payload: bytes) -> bytes:
        await asyncio.sleep(1.0)
        if reply is None:
            raise Unreachable("it is down")
        return reply

    async def main() -> None:
        processes = Processes(2)
        processes.renewals["p1:1"].handle = handle
        with pytest.raises(RotationFailed, match=f"^p1:1 {reason}") as raised:
            await processes.renewals["p0:1"].rotate(processes.secrets, "p0:1")
        assert raised.value.unreachable == unreachable
        assert {tuple(known) for known in processes.secrets.values()} == {("old",)}

    run(main())
