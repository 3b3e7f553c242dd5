"""The rules of access control as pure functions: each role's permissions for each operation, and the list of
users.
"""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, ClassVar
from unittest.mock import AsyncMock

import pytest

from shardkv import shardkv_pb2 as pb
from shardkv.access.accounts import ACCOUNTS_MAGIC, ACCOUNTS_VERSION, AccountsFollower
from shardkv.access.audit import AuditLog
from shardkv.access.authorizer import AccessControl
from shardkv.access.unary import login_in
from shardkv.client import Login
from shardkv.shardctrler import shardctrler_pb2 as ctl
from shardkv.shardctrler.access.accounts import Accounts, Role, User
from shardkv.shardctrler.client import AccessDenied, ControllerUnavailable, DataIsLost
from shardkv.shardctrler.nodes.constants import SUPERVISORS
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.calls import NOT_CONFIRMED, WITHOUT_SIZES, Code, reject
from shardkv.wire.kv import frames, lock_queue, wait_queue
from shardkv.wire.kv.frames import GET, PUT, SCAN_OP, Limits, after_prefix
from shardkv.wire.kv.history import HistoryRequest
from shardkv.wire.kv.transactions import Body, pack
from shardkv.wire.kv.user_sessions import user_session
from shardkv.wire.kv.watches import WATCHER_BYTES, Poll, WatchSegment, pack_poll, unpack_poll
from shardkv.wire.rpc.handshake import UsersNotLoaded
from shardkv.wire.rpc.relayed_calls import RelayedCall
from shardkv.wire.security.auth import Caller, Member
from shardkv.wire.security.secrets import Secrets, Verifier, key_id
from shardkv.wire.util.checked_file import pack_file
from shardkv_ops.admin.access.tokens import new_token
from shardkv_ops.process.serving.user_sources import _confirm_membership
from tests.helpers.runners import run_with
from tests.server.sample_frames import frame
from tests.wire.streams import SECRET as CLUSTER_SECRET
from tests.wire.streams import TOKEN, Server, dialled, run_scenario


def change(accounts: Accounts, **fields: object) -> Accounts:
    return accounts.with_user(ctl.SetUser(**fields))  # type: ignore[arg-type]


def test_users_are_created_changed_and_removed_by_the_rules() -> None:
    accounts = change(Accounts(), name="root", create=True, role="admin", verifier=bytes(64))
    accounts = change(accounts, name="app", create=True, role="read-write", prefixes=[b"app/"])
    accounts = change(accounts, name="app", role="read-only")
    assert accounts.users["app"] == User("app", Role.READ_ONLY, (b"app/",))
    assert accounts.version == 3
    assert Accounts.decode(accounts.encode()) == accounts
    wrong: dict[str, dict[str, Any]] = {
        "UserExists": {"name": "app", "create": True, "role": "admin"},
        "UnknownUser": {"name": "nobody", "role": "admin"},
        "BadUser": {"name": "a:b", "create": True, "role": "admin"},
    }
    for kind, fields in wrong.items():
        with pytest.raises(AdminRejection) as refused:
            change(accounts, **fields)
        assert refused.value.kind == kind
    for fields in (
        {"name": "", "create": True, "role": "admin"},
        {"name": "x", "create": True, "role": "king"},
        {"name": "x", "create": True},
        {"name": "x", "create": True, "role": "admin", "prefixes": [b"p"]},
        {"name": "x", "create": True, "role": "read-only", "prefixes": [b""]},
    ):
        with pytest.raises(AdminRejection) as refused:
            change(accounts, **fields)
        assert refused.value.kind == "BadUser"


def test_admins_cannot_be_locked_out_permanently() -> None:
    with pytest.raises(AdminRejection, match="no user would be an admin"):
        Accounts().with_access_control(True)
    on = change(Accounts(), name="root", create=True, role="admin").with_access_control(True)
    with pytest.raises(AdminRejection):
        on.without_user("root")
    with pytest.raises(AdminRejection):
        change(on, name="root", role="read-only")


def test_importing_users_from_a_backup_does_not_enable_access_control() -> None:
    """The new cluster's processes may be unable to log in yet."""
    on = change(Accounts(), name="root", create=True, role="admin").with_access_control(True)
    state = ctl.ExportedState(accounts=on.encode()).SerializeToString()
    assert Accounts().imported(state) == Accounts(1, False, on.users)


def test_a_prefix_ends_before_the_next_larger_string() -> None:
    assert after_prefix(b"app/") == b"app0"
    assert after_prefix(b"a\xff") == b"b"
    assert after_prefix(b"\xff\xff") == b""
    user = User("u", Role.READ_ONLY, (b"app/", b"\xff"))
    assert (
        user.may_scan(b"app/", b"app0")
        and user.may_scan(b"app/x", b"app/y")
        and user.may_scan(b"\xff", b"\xff\xff")
    )
    assert not user.may_scan(b"app/", b"app1")
    assert not user.may_scan(b"app/", b"")
    assert not user.may_scan(b"", b"app0")
    several = User("u", Role.READ_ONLY, (b"b", b"a", b"c/", b"\xff"))
    assert several.may_scan(b"a", b"c") and several.may_scan(b"a1", b"b1"), "the two prefixes are adjacent"
    assert not several.may_scan(b"a", b"c0") and not several.may_scan(b"b", b"")


@pytest.fixture
def authorizer() -> AccessControl:
    accounts = Accounts(enabled=False)
    for name, role, prefixes in (
        ("root", "admin", []),
        ("rw", "read-write", []),
        ("ro", "read-only", []),
        ("app", "read-write", [b"app/", b"shared/"]),
    ):
        accounts = change(
            accounts,
            name=name,
            create=True,
            role=role,
            prefixes=prefixes,
            verifier=Verifier.of(f"{name}-token").encode(),
        )
    access = AccessControl(
        lambda: accounts.with_access_control(True), Member("c", 1, 1), Secrets([SECRET]), False, Limits()
    )
    access.migration_target = lambda request: 2 if request.shard == 7 else None
    return access


SECRET = "the cluster's secret"


def caller(name: str, token: str = "") -> Caller:
    """Return a caller that has authenticated as `name` with a token. The token may have changed since."""
    return Caller("test", user=name, verifier=Verifier.of(token or f"{name}-token"))


def node(group: int, secret: str = SECRET, replica: int = 2) -> Caller:
    return Caller("test", member=Member("c", group, replica), key=key_id(secret) if secret else b"")


def operator(secret: str = SECRET) -> Caller:
    return Caller("test", operator=True, key=key_id(secret))


WRITE_APP = frame(frames.WRITE, (PUT, b"app/1", b"v"), (PUT, b"shared/1", b"v"))
WRITE_OTHER = frame(frames.WRITE, (PUT, b"app/1", b"v"), (PUT, b"other", b"v"))
READ_OTHER = frame(frames.READ, (GET, b"app/1", b""), (GET, b"other", b""))
SCAN_APP = frame(frames.READ, (SCAN_OP, b"app/", frames.pack_scan(b"app0", 10)))
SCAN_ALL = frame(frames.READ, (SCAN_OP, b"app/", frames.pack_scan(b"", 10)))


def request_for(gid: int, kind: type[Any] = ctl.ChangesRequest) -> bytes:
    """Return a request on behalf of a group."""
    return kind(member=ctl.Claim(gid=gid, joined=1, incarnation=7)).SerializeToString()


def relayed(method: str, payload: bytes = b"", address: str = "leader:1") -> bytes:
    return RelayedCall(address, method, payload, 1.0).pack()


PULL = pb.PullRequest(shard=7).SerializeToString()
CLAIM = ctl.Claim(gid=2).SerializeToString()
# One malformed operation must not let the others in its frame pass.
SCAN_BROKEN = frame(frames.READ, (SCAN_OP, b"app/", b"?"), (GET, b"other", b""))


@pytest.mark.parametrize(
    ("who", "method", "payload", "allowed"),
    [
        (caller("root"), "ctl.admin", b"", True),
        (caller("root"), "kv.write", WRITE_OTHER, True),
        (caller("root"), "shard.pull", b"", False),
        (caller("rw"), "kv.write", WRITE_OTHER, True),
        (caller("rw"), "ctl.admin", b"", False),
        (caller("rw"), "raft.members", b"", False),
        (caller("rw"), "ctl.accounts", b"", False),
        (caller("ro"), "kv.read", READ_OTHER, True),
        (caller("ro"), "kv.stale", READ_OTHER, True),
        (caller("ro"), "kv.write", WRITE_APP, False),
        (caller("app"), "kv.write", WRITE_APP, True),
        (caller("app"), "kv.read", SCAN_APP, True),
        (caller("app"), "kv.read", b"no frame", True),  # It passes here, and is later rejected as malformed.
        (caller("app"), "ctl.changes", b"", True),
        (caller("app", "wrong token"), "ctl.changes", b"", False),
        (caller("nobody"), "kv.status", b"", False),
        (Caller("test"), "kv.read", READ_OTHER, False),
        (Caller("test", "rw"), "kv.write", WRITE_APP, True),  # This caller has authenticated by certificate.
        (caller("ro", "wrong"), "kv.read", READ_OTHER, False),
        (node(1, secret=""), "raft", b"", True),  # This caller has authenticated by certificate.
        (node(1), "raft", b"", True),
        (node(1, "an old secret"), "raft", b"", False),
        (node(2), "raft", b"", False),
        (node(2), "shard.pull", b"", True),
        (node(2), "shard.pull", pb.PullRequest(shard=7).SerializeToString(), True),
        (node(3), "shard.pull", pb.PullRequest(shard=7).SerializeToString(), False),
        (node(3), "shard.pull", b"\xff", True),  # It passes here, and is later rejected as malformed.
        (node(2), "kv.write", WRITE_APP, False),
        (node(2), "kv.status", b"", True),
        (node(2), "kv.view", b"", False),
        (node(2), "ctl.claim", ctl.Claim(gid=2).SerializeToString(), True),
        (node(2), "ctl.claim", ctl.Claim(gid=1).SerializeToString(), False),
        (node(2), "ctl.claim", b"\xff", False),
        (node(1), "shard.waiters", b"", True),
        (node(2), "shard.waiters", b"", False),
        (node(1), "shard.reads", b"", True),
        (node(2), "shard.reads", b"", False),
        *((node(group), "node.relay", relayed("shard.serves"), group == 1) for group in (0, 1, 2)),
        (caller("root"), "node.relay", relayed("shard.serves"), False),
        (caller("root"), "node.forward", relayed("kv.status"), False),
        # A forwarded call needs the same permission as a direct one.
        *((node(group), "node.forward", relayed("shard.pull", PULL), group == 2) for group in (0, 2, 3)),
        *((node(group), "node.forward", relayed("ctl.claim", CLAIM), group == 2) for group in (2, 3)),
        *((node(group), "node.forward", relayed("raft.members"), group == 0) for group in (0, 2)),
        *((node(2), "node.forward", relayed("ctl.changes", request_for(gid)), gid == 2) for gid in (2, 3)),
        (node(2), "node.forward", relayed("shard.pull"), False),  # This replica does not know the migration.
        (node(2), "node.forward", relayed("node.forward", relayed("shard.serves")), False),
        (node(2), "node.forward", relayed("kv.write", WRITE_APP), False),
        (node(2), "node.forward", b"\xff", False),
        # Only the callee's own group may make the last hop.
        *((node(group), "node.forward", relayed("shard.pull", PULL, ""), group == 1) for group in (1, 2)),
        *((node(group), "kv.users", b"", group == 1) for group in (0, 1, 2)),
        (caller("root"), "kv.users", b"", False),
        (node(0), "kv.holdings", b"", True),
        (node(2), "kv.holdings", b"", False),
        (caller("root"), "kv.holdings", b"", False),
        (node(0), "ctl.rebuild", b"", True),
        *((node(group), "raft.members", b"", group == 0) for group in (0, 1, SUPERVISORS)),
        *((node(group), "kv.transfer", b"", group == 0) for group in (0, 1)),
        *((node(group), "kv.raise_level", b"14", group == 0) for group in (0, 1, SUPERVISORS)),
        *((node(group), "ctl.heartbeat", b"", group == SUPERVISORS) for group in (0, 1, SUPERVISORS)),
        (caller("root"), "ctl.heartbeat", b"", False),
        *((node(gid), "node.forward", relayed("ctl.heartbeat"), gid != 2) for gid in (2, SUPERVISORS)),
        (node(SUPERVISORS), "node.forward", relayed("node.ready"), True),
        (node(SUPERVISORS), "node.forward", relayed("ctl.heartbeat", b"", ""), False),
        (caller("root"), "node.forward", relayed("ctl.heartbeat"), False),
        (caller("root"), "ctl.node_admin", b"", True),
        (caller("rw"), "ctl.node_admin", b"", False),
        (node(1), "ctl.node_admin", b"", False),
        (node(2), "ctl.rebuild", b"", False),
        (caller("rw"), "ctl.rebuild", b"", False),
        (operator(), "ctl.export", b"", True),
        (node(0), "ctl.export", b"", False),
        (caller("rw"), "ctl.export", b"", False),
        (node(2), "ctl.changes", request_for(2), True),
        (node(2), "ctl.changes", request_for(1), False),
        (node(2), "ctl.accounts", request_for(2, ctl.AccountsRequest), True),
        (node(2), "ctl.accounts", request_for(1, ctl.AccountsRequest), False),
        (caller("root"), "ctl.changes", request_for(2), False),
        (caller("ro"), "ctl.changes", request_for(0), False),
        (node(2), "ctl.report", ctl.LoadReport(gid=2).SerializeToString(), True),
        (node(2), "ctl.report", ctl.LoadReport(gid=1).SerializeToString(), False),
        (node(2), "ctl.admin", ctl.AdminRequest(relocate=ctl.Group(gid=2)).SerializeToString(), True),
        (node(2), "ctl.admin", ctl.AdminRequest(relocate=ctl.Group(gid=1)).SerializeToString(), False),
        (node(2), "ctl.admin", ctl.AdminRequest(readdress=ctl.Group(gid=2)).SerializeToString(), True),
        (node(2), "ctl.admin", ctl.AdminRequest(readdress=ctl.Group(gid=1)).SerializeToString(), False),
        (node(2), "ctl.admin", ctl.AdminRequest(leave=ctl.Leave(gids=[2])).SerializeToString(), False),
        (operator(), "ctl.admin", b"", True),
        (operator(), "kv.view", b"", True),
        (operator(), "raft", b"", False),
        (operator("an old secret"), "kv.view", b"", False),
        (caller("root"), "kv.view", b"", True),
        (caller("rw"), "kv.view", b"", False),
        (caller("root"), "raft", b"", False),
    ],
)
def test_each_permission_allows_its_calls(
    authorizer: AccessControl, who: Caller, method: str, payload: bytes, allowed: bool
) -> None:
    assert (authorizer.rejection(who, method, payload) is None) == allowed


@pytest.mark.parametrize(
    ("method", "request_"),
    [
        ("ctl.changes", ctl.ChangesRequest(for_people=True, with_users=True)),
        ("ctl.admin", ctl.AdminRequest(readdress=ctl.Group(gid=2), user="root")),
    ],
)
def test_a_forwarded_call_is_restricted_and_attributed_like_a_direct_one(authorizer, method, request_) -> None:
    payload = request_.SerializeToString()
    direct = authorizer.admit(node(2), method, payload)
    assert direct != payload
    assert authorizer.admit(node(2), "node.forward", relayed(method, payload)) == relayed(method, direct)


def test_a_group_cannot_be_impersonated_even_while_access_control_is_off() -> None:
    """The controllers log who has registered a join, and show the addresses of unregistered groups."""
    access = AccessControl(Accounts, Member("c", 0, 1), Secrets([SECRET]), False, Limits())
    assert access.rejection(Caller("test"), "ctl.changes", b"") is None
    assert access.rejection(Caller("test"), "ctl.changes", request_for(2)) is not None
    assert access.rejection(node(2), "ctl.changes", request_for(2)) is None
    # Without a secret or TLS, it cannot authenticate processes.
    without = AccessControl(Accounts, Member("c", 0, 1), Secrets(), False, Limits())
    assert without.rejection(Caller("test"), "ctl.changes", request_for(2)) is None


@pytest.mark.parametrize(
    ("who", "method", "advice"),
    [
        (Caller("test"), "kv.read", "this cluster needs a login: use `--user` and `--token-file`"),
        (Caller("test"), "ctl.check", "--secret-file"),
        (caller("app", "wrong token"), "kv.read", "unknown user or wrong token"),
        (Caller("test", "stranger"), "kv.read", "no user 'stranger', which is the name in the certificate"),
    ],
)
def test_the_rejection_of_a_stream_names_what_its_login_lacks(
    authorizer: AccessControl, who: Caller, method: str, advice: str
) -> None:
    assert advice in (authorizer.rejection(who, method, READ_OTHER) or b"").decode()


@pytest.mark.parametrize(
    ("authorization", "certified", "advice"),
    [
        (None, "", "this cluster needs a login: send the metadata `authorization: Bearer NAME:TOKEN`"),
        ("Basic cm9vdA==", "", "this cluster needs a login: send the metadata"),
        ("Bearer root-token", "", "this cluster needs a login: send the metadata"),
        ("Basic cm9vdA==", "root", "once and in exactly this form"),
        ("Bearer root:guess", "", "unknown user or wrong token"),
        ("Bearer nobody:root-token", "", "unknown user or wrong token"),
        (None, "stranger", "no user 'stranger', which is the name in the certificate"),
        ("Bearer root:root-token", "", ""),
        (None, "root", ""),
    ],
)
def test_the_rejection_of_a_grpc_call_names_what_its_login_lacks(
    authorizer: AccessControl, authorization: str | None, certified: str, advice: str
) -> None:
    metadata = [("authorization", authorization)] if authorization is not None else []
    who = authorizer.grpc_caller(login_in(metadata), "test", certified)
    why = authorizer.grpc_rejection(who, "/shardkv.shardkv.KV/Get", None)
    assert advice in why and bool(why) == bool(advice)


def test_the_rejection_of_a_browser_names_what_its_login_lacks(authorizer: AccessControl) -> None:
    assert authorizer.login_rejection(None).startswith("this cluster needs a login: enter a user name")
    assert authorizer.login_rejection(Login("root", "guess")).startswith("unknown user or wrong token")
    assert authorizer.login_rejection(Login("ro", "ro-token")) == ""


def test_a_browser_is_not_asked_for_a_login_that_the_server_cannot_check_yet() -> None:
    """If the page rejected a correct token as wrong, the browser would discard it and prompt again."""
    starting = AccessControl(lambda: None, Member("c", 0, 1), Secrets([SECRET]), False, Limits())
    with pytest.raises(UsersNotLoaded, match="try again"):
        starting.login_rejection(Login("root", "root-token"))


@pytest.mark.parametrize(
    ("who", "method", "payload", "forbidden"),
    [
        (caller("app"), "kv.read", SCAN_BROKEN, [True, True]),
        (caller("app"), "kv.stale", SCAN_BROKEN, [True, True]),
        (caller("app"), "kv.write", WRITE_APP, [False, False]),
        (caller("app"), "kv.write", WRITE_OTHER, [False, True]),
        (caller("app"), "kv.read", READ_OTHER, [False, True]),
        (caller("app"), "kv.stale", READ_OTHER, [False, True]),
        (caller("app"), "kv.read", SCAN_APP, [False]),
        (caller("app"), "kv.read", SCAN_ALL, [True]),
        (caller("rw"), "kv.write", WRITE_OTHER, [False, False]),
        (caller("root"), "kv.write", WRITE_OTHER, [False, False]),
        (operator(), "kv.write", WRITE_OTHER, [False, False]),
    ],
)
def test_a_forbidden_operation_is_marked_and_its_neighbours_are_not(
    authorizer: AccessControl, who: Caller, method: str, payload: bytes, forbidden: list[bool]
) -> None:
    assert authorizer.rejection(who, method, payload) is None
    (section,) = frames.unpack_sections(authorizer.admit(who, method, payload))
    (before,) = frames.unpack_sections(payload)
    assert [kind == frames.FORBIDDEN for kind in section.kinds] == forbidden
    assert (section.keys, section.values, section.seqs) == (before.keys, before.values, before.seqs)


def test_a_malformed_frame_passes_access_control_and_is_rejected_as_malformed(
    authorizer: AccessControl,
) -> None:
    assert authorizer.admit(caller("app"), "kv.read", b"no frame") == b"no frame"


@pytest.mark.parametrize("who", [caller("app"), caller("root"), operator()])
def test_a_status_without_sizes_reveals_no_more_than_a_full_one(authorizer: AccessControl, who: Caller) -> None:
    for method, option in (("kv.status", WITHOUT_SIZES), ("ctl.status", b"")):
        visibility = authorizer.admit(who, method, b"")
        assert authorizer.admit(who, method, WITHOUT_SIZES) == option + visibility


def test_the_audit_log_has_an_admins_change_once_although_a_new_client_requests_the_time_first(
    tmp_path,
) -> None:
    audit = AuditLog(tmp_path / "audit.log")
    access = AccessControl(
        lambda: Accounts(), Member("c", 0, 1), Secrets([SECRET]), False, Limits(), audit=audit
    )
    request = ctl.AdminRequest(leave=ctl.Leave(gids=[2]))
    for request.issued_ms in (0, 1_700_000_000_000):
        access.admit(operator(), "ctl.admin", request.SerializeToString())
    audit.close()
    assert (tmp_path / "audit.log").read_text().count("leave: gids: 2") == 1


def test_secrets_are_in_no_repr() -> None:
    shown = repr(
        [Login("me", "hidden"), caller("me", "hidden"), User("me", Role.ADMIN, (), Verifier.of("hidden"))]
    )
    assert "hidden" not in shown and repr(Verifier.of("hidden").stored_key) not in shown


def test_the_last_access_rules_are_known_even_if_they_are_empty() -> None:
    async def keep(data: bytes) -> None:
        raise AssertionError

    stored_file = pack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, Accounts().encode())
    assert AccountsFollower(stored_file, keep, True).accounts == Accounts()
    assert AccountsFollower(None, keep, False).accounts == Accounts(), "without a secret, access control is off"
    assert AccountsFollower(None, keep, True).accounts is None, (
        "access control may be on, so no client is admitted yet"
    )


@pytest.mark.costly
def test_a_flipped_bit_in_the_stored_users_grants_no_access() -> None:
    """Without a checksum, one flipped bit of `enabled` would switch off a group's access control."""

    async def keep(data: bytes) -> None:
        raise AssertionError

    admin = User("root", Role.ADMIN, verifier=Verifier.of("t"))
    stored_file = pack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, Accounts(1, True, {"root": admin}).encode())
    for bit in range(8 * len(stored_file)):
        flipped = bytearray(stored_file)
        flipped[bit // 8] ^= 1 << bit % 8
        for secured in (True, False):
            assert AccountsFollower(bytes(flipped), keep, secured).accounts is None, "no client is admitted"


def test_a_rejection_during_a_rotation_of_the_secret_is_not_an_error(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise each `access enable` would make every group log that it needs another secret."""

    async def keep(data: bytes) -> None: ...

    class Controller:
        answers: ClassVar[list[Accounts | AccessDenied | None]] = [
            AccessDenied("old"),
            Accounts(),
            AccessDenied("old"),
            AccessDenied("wrong"),
            None,
        ]

        async def accounts(self, *_: object) -> Accounts:
            logged.append(len(caplog.records))
            answer = self.answers[len(logged) - 1]
            if isinstance(answer, Accounts):
                return answer
            raise answer or asyncio.CancelledError

    logged: list[int] = []
    monkeypatch.setattr("shardkv.access.accounts.RETRY_SECONDS", 0)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(AccountsFollower(None, keep, True).follow(Controller()))  # type: ignore[arg-type]
    assert logged == [0, 0, 0, 0, 1]


def test_a_flood_of_wrong_logins_causes_two_requests_to_the_controllers() -> None:
    """The second request serves the logins that arrived after the first was sent."""
    asked = 0

    async def keep(data: bytes) -> None: ...

    class Controller:
        async def accounts(self, *_: object, **__: object) -> Accounts:
            nonlocal asked
            asked += 1
            await asyncio.sleep(0.01)
            return Accounts()

    async def scenario() -> None:
        follower = AccountsFollower(None, keep, True)
        await asyncio.gather(*(follower.refresh(Controller()) for _ in range(100)))  # type: ignore[arg-type]

    asyncio.run(scenario())
    assert asked <= 2


def test_users_fetched_for_a_login_are_stored_later_if_the_disk_failed() -> None:
    """Otherwise a user who was removed meanwhile would return with the next start."""
    kept, has_failed = list[bytes](), False

    async def keep(data: bytes) -> None:
        nonlocal has_failed
        if not has_failed:
            has_failed = True
            raise OSError(5, "Input/output error")
        kept.append(data)

    class Controller:
        async def accounts(self, since: int, *_: object, **__: object) -> Accounts:
            if kept:
                raise asyncio.CancelledError
            return Accounts(7, True)

    follower = AccountsFollower(None, keep, True)
    asyncio.run(follower.refresh(Controller()))  # type: ignore[arg-type]
    assert follower.accounts == Accounts(7, True) and has_failed and not kept
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(follower.follow(Controller()))  # type: ignore[arg-type]
    assert kept == [pack_file(ACCOUNTS_MAGIC, ACCOUNTS_VERSION, Accounts(7, True).encode())]


def test_a_replica_without_users_polls_the_controllers_without_backoff(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It rejects every user until it has loaded them, and only then backs off. It logs the controllers' failure
    once.
    """

    async def keep(data: bytes) -> None: ...

    class Controller:
        asked = 0

        async def accounts(self, *_: object) -> Accounts:
            self.asked += 1
            if self.asked != 3:
                raise ControllerUnavailable("no controller replied")
            return Accounts()

    async def run() -> int:
        controller, follower = Controller(), AccountsFollower(None, keep, True)
        following = asyncio.create_task(follower.follow(controller))  # type: ignore[arg-type]
        for _ in range(20):
            await asyncio.sleep(0)
        assert follower.accounts == Accounts()
        following.cancel()
        return controller.asked

    monkeypatch.setattr("shardkv.access.accounts.RETRY_SECONDS", 1000)
    assert asyncio.run(run()) == 4, "it backs off only after the fourth request"
    warning = "cannot get the users from the controllers: no controller replied"
    assert caplog.messages == [warning, warning], (
        "the warning is logged before the users arrive, and once after"
    )


@pytest.mark.parametrize(
    "answer", [Accounts(), ControllerUnavailable("none answers"), DataIsLost("by an admin")]
)
def test_a_group_checks_with_the_controllers_before_it_serves(answer: Accounts | Exception) -> None:
    """Its data may have been declared lost, and clients with an old map still have its address."""
    access = AccessControl(Accounts, Member("c", 1, 1), Secrets(), False, Limits())
    access.admits_clients = False

    class Controller:
        async def accounts(self, *_: object, latest: bool) -> Accounts:
            for method in ("kv.read", "kv.any", "kv.stale", "kv.write"):
                assert access.rejection(Caller(), method, b"") == reject(Code.RETRY, NOT_CONFIRMED)
            assert access.rejection(Caller(), "kv.status", b"") is None
            if isinstance(answer, Exception):
                raise answer
            return answer

    class Replica:
        membership = SimpleNamespace(is_recovering=False)

        async def wait_until_current(self) -> bool:
            return True

    copy = AccountsFollower(None, AsyncMock(), secured=False)
    with pytest.raises(DataIsLost) if isinstance(answer, DataIsLost) else nullcontext():
        asyncio.run(_confirm_membership(access, Replica(), Controller(), copy))  # type: ignore[arg-type]
    assert access.admits_clients is not isinstance(answer, DataIsLost)
    assert (access.rejection(Caller(), "kv.read", b"") is None) is access.admits_clients


def test_no_token_looks_like_an_option(monkeypatch: pytest.MonkeyPatch) -> None:
    """One random token in 64 would begin with a dash."""
    drawn = ["-uCc", "-x", "uCc-"]
    monkeypatch.setattr("secrets.token_urlsafe", lambda size: drawn.pop(0))
    assert new_token() == "uCc-"


def test_a_user_may_wait_only_for_locks_that_it_may_write(authorizer: AccessControl) -> None:
    def may_wait(user: str, name: bytes, slots: int = 0) -> bool:
        request = lock_queue.QueueRequest(lock_queue.Action.WAIT, bytes(16), name, slots)
        return authorizer.rejection(caller(user), "kv.queue", lock_queue.pack_request(request)) is None

    assert may_wait("app", b"app/lock") and may_wait("app", b"app", slots=2) and may_wait("rw", b"other")
    assert not may_wait("app", b"app") and not may_wait("app", b"other", 2) and not may_wait("ro", b"other")


def test_a_user_may_reserve_only_keys_that_it_may_write(authorizer: AccessControl) -> None:
    def may_reserve(user: str, **fields: tuple) -> bool:
        request = wait_queue.Request(wait_queue.Action.GUARD, bytes(16), 0, pack(Body(**fields)))
        return authorizer.rejection(caller(user), "kv.reserve", wait_queue.pack_request(request)) is None

    own, other = ((frames.PUT, b"app/a", b""),), ((frames.PUT, b"other", b""),)
    assert may_reserve("app", writes=own, ranges=((b"app/", b"app0", b""),)) and may_reserve("rw", writes=other)
    assert not may_reserve("app", writes=own + other) and not may_reserve("ro", writes=other)
    assert not may_reserve("app", writes=own, expected=((b"other", None),))
    assert not may_reserve("app", ranges=((b"app/", b"", b""),))
    assert may_reserve("app"), "a request to leave has no keys"


def test_the_covers_of_a_wide_reservation_are_cut_at_the_users_prefixes(authorizer: AccessControl) -> None:
    covers = (b"a", b"app/m", wait_queue.READ_COVER), (b"app/x", b"", wait_queue.WRITE_COVER)
    request = wait_queue.Request(wait_queue.Action.GUARD, bytes(16), 0, pack(Body(ranges=covers)))
    payload = wait_queue.pack_request(request)
    assert authorizer.rejection(caller("app"), "kv.reserve", payload) is None
    assert authorizer.admit(caller("rw"), "kv.reserve", payload) == payload
    admitted = wait_queue.unpack_request(authorizer.admit(caller("app"), "kv.reserve", payload))
    cut = (b"app/", b"app/m", wait_queue.READ_COVER), (b"app/x", b"app0", wait_queue.WRITE_COVER)
    assert admitted.footprint == pack(Body(ranges=(*cut, (b"shared/", b"shared0", wait_queue.WRITE_COVER))))


def test_the_history_of_a_range_needs_the_permission_to_read_all_of_it(authorizer: AccessControl) -> None:
    def may_list(who: Caller, start: bytes, end: bytes) -> bool:
        return authorizer.rejection(who, "kv.history", HistoryRequest((start, end), 0, 0, []).pack()) is None

    assert may_list(caller("app"), b"app/", b"app0") and may_list(caller("ro"), b"", b"")
    assert not may_list(caller("app"), b"app/", b"b")
    assert not may_list(Caller("test"), b"app/", b"app0") and not may_list(caller("ro", "old token"), b"", b"")


def test_a_watcher_gets_a_segment_only_if_it_may_read_all_of_it(authorizer: AccessControl) -> None:
    mine, both, other = ((b"app/", b"app0"),), ((b"app/", b"app0"), (b"other", b"other0")), ((b"x", b""),)
    asked = pack_poll(
        Poll(bytes(WATCHER_BYTES), 0, [WatchSegment(ranges) for ranges in (mine, both, other)], True)
    )
    for name, denied in (("app", [False, True, True]), ("ro", [False] * 3), ("root", [False] * 3)):
        poll = unpack_poll(authorizer.admit(caller(name), "kv.watch", asked))
        assert [part.is_denied for part in poll.segments] == denied and poll.wants_previous


def test_a_mirror_learns_of_transactions_only_in_a_range_that_it_may_read(authorizer: AccessControl) -> None:
    mine = b"app/", b"app0"
    asked = Poll(bytes(WATCHER_BYTES), 0, [WatchSegment((mine,), scope=scope) for scope in (mine, (b"", b""))])
    poll = unpack_poll(authorizer.admit(caller("app"), "kv.watch", pack_poll(asked)))
    assert [(part.is_denied, part.scope) for part in poll.segments] == [(False, mine), (True, (b"", b""))]


@pytest.mark.parametrize(
    ("quota", "expected"),
    [
        ({}, {"root": "rrww", "rw": "rrww", "ro": "rr", "app": "rw", "operator": "rrww"}),
        ({"user": "rw"}, {"root": "rrww", "ro": "rr", "app": "rw", "operator": "rrww"}),
        ({"prefix": b"other"}, {}),
    ],
)
def test_the_fast_path_admits_a_frame_only_as_the_full_check_would(authorizer, quota, expected):
    accounts = authorizer._accounts()
    if quota:
        accounts = accounts.with_quota(ctl.Quota(operations=1, **quota))
    access = AccessControl(lambda: accounts, Member("c", 1, 1), Secrets([SECRET]), False, Limits())
    calls = (
        ("kv.read", frame(frames.READ, (GET, b"app/1", b""))),
        ("kv.read", READ_OTHER),
        ("kv.write", frame(frames.WRITE, (PUT, b"app/1", b"v"))),
        ("kv.write", WRITE_OTHER),
    )
    found: dict[str, str] = {}
    for who in (*map(caller, ("root", "rw", "ro", "app")), operator(), Caller("test")):
        for method, payload in calls:
            if access.rejection(who, method, payload) is not None:
                continue
            fast_path = access.fast_path(who, method)
            if fast_path is not None and (admitted := fast_path(payload)) is not None:
                found[who.name] = found.get(who.name, "") + method[3]
                for _ in range(3):
                    assert not access.charge_request(who, method, payload)
                    assert access.admit(who, method, payload) == admitted
    assert found == expected


@run_with(run_scenario)
async def test_a_stream_checks_the_keys_and_replaces_the_session_of_each_write_of_a_restricted_user():
    accounts = change(Accounts(), name="root", create=True, role="admin")
    verifier = Verifier.of(TOKEN).encode()
    accounts = change(
        accounts, name="app", create=True, role="read-write", verifier=verifier, prefixes=[b"app/"]
    ).with_access_control(True)
    access = AccessControl(lambda: accounts, Member("c", 1, 1), Secrets([CLUSTER_SECRET]), False, Limits())
    server = await Server(authorizer=access).open()
    async with dialled(server.address, Login("app", TOKEN)) as connection:

        async def received(key):
            section = frames.pack_section(1, b"s" * 16, 0, bytes([PUT]), [1], [key], [b"v"])
            reply = await connection.call("kv.write", frames.pack_frame(frames.WRITE, 0, 0, [section]), 5.0)
            (echoed,) = frames.unpack_sections(reply[1:])
            assert echoed.session == user_session(b"s" * 16, "app")
            return echoed.kinds[0]

        keys = (b"app/1", b"app/2", b"other", b"app/3")
        assert [await received(key) for key in keys] == [PUT, PUT, frames.FORBIDDEN, PUT]
        accounts = change(accounts, name="app", prefixes=[b"other"], set_prefixes=True)
        server.streams[0].recheck()
        assert [await received(key) for key in (b"other", b"app/1")] == [PUT, frames.FORBIDDEN]
    server.close()


@pytest.mark.parametrize(
    ("lose", "code", "reaches_server"),
    [
        (lambda accounts: accounts.without_user("app"), Code.DENIED, False),
        (lambda accounts: change(accounts, name="app", verifier=bytes(64)), Code.DENIED, False),
        (lambda accounts: change(accounts, name="app", prefixes=[b"other/"], set_prefixes=True), Code.OK, True),
        (lambda accounts: accounts.with_quota(ctl.Quota(user="app", bytes=1)), Code.BUSY, False),
    ],
)
@run_with(run_scenario)
async def test_a_stream_authorizes_a_users_reads_once_until_the_users_change(
    *, monkeypatch, lose, code, reaches_server
):
    accounts = change(Accounts(), name="root", create=True, role="admin")
    verifier = Verifier.of(TOKEN).encode()
    accounts = change(
        accounts, name="app", create=True, role="read-write", verifier=verifier
    ).with_access_control(True)
    access = AccessControl(lambda: accounts, Member("c", 1, 1), Secrets([CLUSTER_SECRET]), False, Limits())
    judged = []
    monkeypatch.setattr(
        access, "rejection", lambda *call: judged.append(call) or AccessControl.rejection(access, *call)
    )
    server = await Server(authorizer=access).open()
    async with dialled(server.address, Login("app", TOKEN)) as connection:
        for _ in range(3):
            assert await connection.call("kv.read", READ_OTHER, 5.0) == b"\0" + READ_OTHER
        assert len(judged) == 1
        accounts = lose(accounts)
        server.streams[0].recheck()
        for _ in range(2 if code is Code.BUSY else 1):  # The first call uses up the quota.
            answered = await connection.call("kv.read", READ_OTHER, 5.0)
        assert answered[0] == code
        assert not reaches_server or server.calls[-1][1] != READ_OTHER, (
            "the server sees which keys are forbidden"
        )
    server.close()
