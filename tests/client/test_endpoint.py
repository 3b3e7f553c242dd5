"""Creating a clerk from arguments, a URL or the environment, and the errors if these are wrong."""

import asyncio
import copy
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from shardkv.client import AsyncShardClerk, Login, Operator, ShardClerk, Tls, errors
from shardkv.client.core.requests import Limits, check_key
from shardkv.client.endpoint import Endpoint, from_environment, from_url
from shardkv.client.errors import (
    BatchDenied,
    BatchError,
    BatchTooLarge,
    Busy,
    PartlyDeleted,
    PermissionDenied,
    ShardKVError,
    ValueTooLarge,
)
from shardkv.wire.util.address import split_address
from shardkv_ops.process.secret_file import fresh_secret

SECRET = "t@k/en"
FIRST, SECOND = fresh_secret(), fresh_secret()


def test_a_url_can_express_every_constructor_argument(tmp_path: Path) -> None:
    assert from_url("shardkv://h:1") == Endpoint(("h:1",))
    assert from_url("shardkv://h:1,[::1]:2/?timeout=2.5") == Endpoint(("h:1", "[::1]:2"), 2.5)
    assert from_url("shardkv://a%3Ab:t%40k%2Fen@h:1").login == Login("a:b", SECRET)
    (tmp_path / "token").write_text(f"{SECRET}\n")
    assert from_url(f"shardkv://app@h:1?token_file={tmp_path}/token").login == Login("app", SECRET)
    assert from_url(f"shardkv://h:1?user=app&token_file={tmp_path}/token").login == Login("app", SECRET)
    (tmp_path / "secrets").write_text(f"# of this cluster\n{FIRST}\n{SECOND}\n")
    assert from_url(f"shardkv://h:1?secret_file={tmp_path}/secrets").login == Operator(FIRST)
    with pytest.raises(ValueError, match=r"token'.*line 1 is not a secret"):
        from_url(f"shardkv://h:1?secret_file={tmp_path}/token")
    assert from_url("shardkv://h:1?tls_cert=c&tls_key=k&tls_ca=a").tls == Tls("c", "k", "a")


def test_the_environment_has_the_names_of_the_command_line(tmp_path: Path) -> None:
    (tmp_path / "secrets").write_text(f"{FIRST}\n{SECOND}\n")
    files = {"SHARDKV_TLS_CERT": "c", "SHARDKV_TLS_KEY": "k", "SHARDKV_TLS_CA": "a", "SHARDKV_TLS_CRL": "r"}
    found = from_environment(
        {
            "SHARDKV_CONTROLLERS": "h:1, h:2",
            "SHARDKV_USER": "app",
            "SHARDKV_TOKEN": SECRET,
            "SHARDKV_TIMEOUT": "3",
        }
        | files
    )
    assert found == Endpoint(("h:1", "h:2"), 3.0, Tls("c", "k", "a", "r"), Login("app", SECRET))
    operator = {"SHARDKV_CONTROLLERS": "h:1", "SHARDKV_SECRET_FILE": str(tmp_path / "secrets")}
    assert from_environment(operator).login == Operator(FIRST)
    with pytest.raises(ValueError, match="SHARDKV_CONTROLLERS is not set"):
        from_environment({"SHARDKV_USER": "app"})


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("redis://h:1", "begins with shardkv://"),
        ("shardkv://", "no addresses"),
        ("shardkv://h", "'h' is not host:port"),
        ("shardkv://h:1,h:1", "appears twice"),
        ("shardkv://h:1?timeout=soon", "number of seconds, not 'soon'"),
        ("shardkv://h:1?timeout=-1", "longer than 0"),
        ("shardkv://h:1?timeout", "name=value"),
        ("shardkv://h:1?retries=3", "no option 'retries': the options are timeout"),
        ("shardkv://h:1?timeout=1&timeout=2", "twice"),
        ("shardkv://a:b@h:1?user=c", "two users"),
        ("shardkv://app@h:1", "the user has no token"),
        ("shardkv://app@h:1?token_file=/none", "'/none' cannot be read: No such file"),
        ("shardkv://h:1?secret_file=/dev/null", "no secret"),
        ("shardkv://h:1?tls_cert=c", "tls_key, tls_ca is missing"),
        (f"shardkv://app:{SECRET}@h", "not host:port"),
    ],
)
def test_a_wrong_url_reports_the_problem_and_shows_no_token(url: str, message: str) -> None:
    with pytest.raises(ValueError, match=message) as raised:
        ShardClerk.from_url(url)
    assert SECRET not in str(raised.value)


def test_both_clerks_are_made_by_url_and_environment_and_show_no_secrets(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    url = "shardkv://app:hidden@127.0.0.1:1?timeout=2"
    shown = "Clerk(['127.0.0.1:1'], timeout=2, login=Login(name='app'))"
    monkeypatch.setenv("SHARDKV_CONTROLLERS", "127.0.0.1:1")
    with ShardClerk.from_url(url) as clerk, ShardClerk.from_env() as other:
        assert repr(clerk) == f"Shard{shown}" and repr(other) == "ShardClerk(['127.0.0.1:1'], timeout=10)"

    async def scenario() -> None:
        async with AsyncShardClerk.from_url(url) as clerk, AsyncShardClerk.from_env() as other:
            assert repr(clerk) == f"AsyncShard{shown}" and other.timeout == 10

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("text", "addresses"), [("h:1", ["h:1"]), ("h:1, [::1]:2,", ["h:1", "[::1]:2"])], ids=["one", "several"]
)
def test_a_string_of_addresses_means_the_same_as_a_list(text: str, addresses: list[str]) -> None:
    with ShardClerk(text) as clerk:
        assert repr(clerk) == f"ShardClerk({addresses}, timeout=10)"
    assert repr(AsyncShardClerk(text)) == f"AsyncShardClerk({addresses}, timeout=10)"


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: ShardClerk(b"h:1"), "list of host:port, like"),  # type: ignore[arg-type]
        (lambda: ShardClerk(""), "list of host:port"),
        (lambda: ShardClerk("h:1,g"), "add the port, as in g:7400"),
        (lambda: ShardClerk("shardkv://app:TOKEN@h:1"), "^(?!.*TOKEN).*`from_url`"),
        (lambda: ShardClerk([1]), "1 is not a str"),  # type: ignore[list-item]
        (lambda: ShardClerk(["h:1"], "5"), "number of seconds, not str"),  # type: ignore[arg-type]
        (lambda: ShardClerk(["h:1"], float("nan")), "number of seconds, not nan"),
        (lambda: ShardClerk(["h:1"], tls="cert.pem"), "tls must be a Tls"),  # type: ignore[arg-type]
        (lambda: ShardClerk(["h:1"], login=("app", "x")), "login must be a Login"),  # type: ignore[arg-type]
    ],
)
def test_an_argument_of_the_wrong_type_is_rejected_at_once(
    make: Callable[[], ShardClerk], message: str
) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        make()


@pytest.mark.parametrize("kind", [ShardClerk, AsyncShardClerk])
def test_a_clerk_without_arguments_names_its_class_and_what_is_missing(kind) -> None:
    with pytest.raises(TypeError, match=rf"^{kind.__name__}\.__init__\(\) missing .* 'controllers'"):
        kind()


def test_an_empty_key_is_not_called_too_long_even_before_the_limits_are_known() -> None:
    clerk = AsyncShardClerk(["127.0.0.1:1"])
    for builder in (clerk.atomic(), clerk.batch()):
        with pytest.raises(errors.KeyTooLarge, match=r"^key '' has 0 bytes: a key must have 1 to 4096$"):
            builder.put("", "v")


def test_a_call_with_wrong_arguments_is_rejected_before_anything_is_sent() -> None:
    with ShardClerk(["127.0.0.1:1"]) as clerk:
        with pytest.raises(TypeError, match="several keys"):
            clerk.multi_get("key")
        with pytest.raises(TypeError, match="number of seconds, not str"):
            clerk.put("k", "v", timeout="5")  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="limit of a scan"):
            clerk.scan(limit=-1)  # The call itself raises, and not the first iteration.
        with pytest.raises(ValueError, match="leader, any, stale"):
            clerk.scan(consistency="strong")  # type: ignore[call-overload]


def every_error() -> list[ShardKVError]:
    """An instance of each error class that a clerk raises."""
    special: dict[type, Callable[[], ShardKVError]] = {
        Busy: lambda: Busy("quota", 2.0),
        PartlyDeleted: lambda: PartlyDeleted(3, b"rest", Busy("quota", 2.0)),
        BatchError: lambda: BatchError([None, Busy("quota", 2.0), 7]),
        BatchTooLarge: lambda: BatchTooLarge([None, ValueTooLarge("why"), 7]),
        BatchDenied: lambda: BatchDenied([None, PermissionDenied("why"), 7]),
    }
    kinds = [
        kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, ShardKVError)
    ]
    assert len(kinds) > 15
    return [special.get(kind, lambda kind=kind: kind("why"))() for kind in kinds]


@pytest.mark.parametrize("error", every_error(), ids=lambda error: type(error).__name__)
def test_errors_can_be_pickled_with_their_attributes_and_cause(error: ShardKVError) -> None:
    error.__cause__ = Busy("cause", 1.0)
    for other in (pickle.loads(pickle.dumps(error)), copy.deepcopy(error)):
        assert type(other) is type(error) and str(other) == str(error) and repr(other) == repr(error)
        assert repr(vars(other)) == repr(vars(error))
        assert isinstance(other.__cause__, Busy) and other.__cause__.retry_after == 1.0


@pytest.mark.parametrize(
    "url",
    [
        "shardkv://{}@h:1",
        "shardkv://app:a?{}@h:1",
        "shardkv://app:{}@h:x",
        "shardkv://app:{}@h:1?timeout=x",
        "http://app:{}@h:1",
        "app:{}@h:1",
        "shardkv://app:{}",
        "shardkv://{}?timeout=5",
        "shardkv://h:1,{}",
    ],
)
def test_no_error_about_an_address_repeats_a_token(url):
    url = url.format("UB0t6dMCV3Pe3yNToqRzxvhSQKiCQxfuw2N0Izaydq0")
    for read in (from_url, split_address, lambda url: from_environment({"SHARDKV_CONTROLLERS": url})):
        with pytest.raises(ValueError) as refused:
            read(url)
        assert "dMCV3Pe" not in f"{refused.value}{refused.value.__cause__!r}{refused.value.__context__!r}"


@pytest.mark.parametrize(
    ("name", "token", "message"),
    [
        ("app\n", SECRET, "no user has such a name"),
        ("", SECRET, "no user has such a name"),
        ("a" * 129, SECRET, "1 to 128 printable characters"),
        ("app", "", "token is empty"),
        ("app", f"{SECRET}\n", r"ends in a line break: remove it with strip\(\)"),
        ("app", f"{SECRET}é", "has characters that no token has"),
        ("app", f"{SECRET[:3]}\n{SECRET[3:]}", "has characters that no token has"),
    ],
)
def test_a_login_that_no_server_can_accept_is_rejected_at_once(name: str, token: str, message: str) -> None:
    with pytest.raises(ValueError, match=message) as refused:
        Login(name, token)
    assert SECRET[:3] not in str(refused.value)
    wrong: Any = token.encode()
    with pytest.raises(TypeError, match="token must be a str"):
        Login("app", wrong)


@pytest.mark.parametrize("address", ["a:1;b:2", "tcp:h:1", "h=1:1", "a:b:1:2", "$(HOST):1", "::g:1"])
def test_a_mistyped_address_is_rejected_where_it_is_typed(address: str) -> None:
    with pytest.raises(ValueError, match="is not host:port"):
        ShardClerk([address])
    with pytest.raises(ValueError, match="is not host:port"):
        from_environment({"SHARDKV_CONTROLLERS": f"h:1,{address}"})
    split_address(address)  # Replicas must still accept it from their log.


def test_addresses_of_every_kind_are_accepted() -> None:
    good = (
        "h:1,kv-0.kv_x:2,bücher.example:3,10.0.0.1:4,"
        "[::1]:5,[fe80::1%eth0]:6,::ffff:10.0.0.1:7,1:2:3:4:5:6:7:8:9"
    )
    assert len(from_environment({"SHARDKV_CONTROLLERS": good}).controllers) == 8


def test_the_error_for_a_long_key_gives_its_size_once() -> None:
    with pytest.raises(errors.KeyTooLarge, match=r"^key 'k+'… \(4097 bytes\) is too long: a key must have 1"):
        check_key(b"k" * 4097, Limits())
