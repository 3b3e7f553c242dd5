"""Typical mistakes of a first-time user. Each error says in plain English what to do instead."""

import os
import pty
import socketserver
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from shardkv.testing import SHARDKV, ThrowawayCluster
from shardkv_ops.admin.errors import Failed, explain_error
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared import options
from tests.ops.cli.commands import CLOSED_ADDRESS, forget

pytestmark = pytest.mark.versions

HERE = f"--controllers {CLOSED_ADDRESS} --timeout 0.05"


def run(line: str) -> Result:
    forget()
    return CliRunner().invoke(main, [word.strip("'") for word in line.split()])


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("line", "status", "message"),
    [
        (
            "put k -5",
            2,
            "No such option '-5'. Write -- before arguments that begin with a dash. See `shardkv put --help`",
        ),
        (
            "put k --vaule x",
            2,
            "No such option '--vaule'. Did you mean '--file' or '--user'? See `shardkv put --help`",
        ),
        (f"admin user set bob {HERE}", 2, "give what to change: --role, --prefix or --all-keys. See"),
        ("admin user add bob", 2, "Missing option '--role'. Choose from: admin, read-write, read-only. See `"),
        ("delete", 2, "give KEY or --prefix. See"),
        ("delete k --prefix k", 2, "give KEY or --prefix, not both. See"),
        ("delete --prefix ''", 2, "--prefix is empty: `shardkv delete-range '' ''` deletes all keys. See"),
        (f"get k --token-file text {HERE}", 2, "--token-file needs --user. See"),
        (f"get k --user bob --token-file /dev/null {HERE}", 2, "/dev/null contains no token. See"),
        (
            f"get k --tls-cert text --tls-key text --tls-ca text {HERE}",
            1,
            "certificate text with key text: not a valid PEM file",
        ),
        ("backup list file:///usr --key-file nokey", 1, "nokey: No such file or directory"),
        ("health 127.0.0.1:1", 3, "127.0.0.1:1 does not answer: Connection refused"),
        (
            "serve controller --id 3 --peers a:1 --data d",
            2,
            "--id is 3, but the number of addresses in --peers is 1. See",
        ),
        (f"get k {HERE}", 3, "and `shardkv up` starts a cluster on this machine"),
        ("status", 2, "or start a cluster with `shardkv up`. See"),
        ("status --watch", 2, "No such option '--watch'. Use `shardkv top`. See"),
        (f"status --controllers {CLOSED_ADDRESS} --timeout 0.001m", 3, "no controller replied within 0.06 s"),
        (f"status {HERE}", 3, "Start the controllers (`shardkv up --detach` on this machine)"),
        ("get k --timeout 5x", 2, "'5x' is not a number of seconds. See"),
        ("bench --rate 1m", 2, "'1m' is not a rate. See"),
        ("endpoint health", 2, "No such command 'endpoint'. Use `shardkv status`. See"),
        ("keys", 2, "No such command 'keys'. Use `shardkv scan --keys-only`. See"),
        ("delete-prefix a/", 2, "No such command 'delete-prefix'. Use `shardkv delete --prefix PREFIX`. See"),
        ("delete-range --prefix a/", 2, "No such option '--prefix'. Use `shardkv delete --prefix PREFIX`. See"),
        ("incr k --by 3", 2, "No such option '--by'. See `shardkv incr --help`"),
        (
            "admin transfer-leader 1 127.0.0.1:7404",
            2,
            "is not a number: `shardkv admin member list GID` shows the numbers",
        ),
        ("incr k 1.5", 2, "'[BY]': '1.5' is not a whole number. See"),
        ("incr k 3x", 2, "'[BY]': '3x' is not a number. See"),
        ("set k v", 2, "No such command 'set'. Use `shardkv put KEY VALUE`. See"),
        ("watch", 2, "give one PREFIX; '' stands for all keys. See"),
        ("watch a --prefix b", 2, "give one PREFIX; '' stands for all keys. See"),
        (f"watch --prefix a {HERE}", 3, "`shardkv up` starts a cluster on this machine"),
        ("unlock n", 2, "No such command 'unlock'. Use `shardkv delete NAME`. See"),
        ("expire k never", 2, "'never' is no time: give seconds, or a unit"),
        ("lock n --ttl 2h -- true", 2, "7200.0 is not in the range 2<=x<=3600"),
        (f"lock n --wait 1m {HERE} -- true", 3, "`shardkv up` starts a cluster on this machine"),
        ("dump user/", 2, "'user/' is no file: for the keys that begin with it, use --prefix user/"),
        (f"dump nodir/all.csv {HERE}", 1, "nodir/all.csv: No such file or directory"),
        ("split 1", 2, "No such command 'split'. Use `shardkv admin split`. See"),
        ("backup restore file:///x", 2, "No such command 'restore'. Use `shardkv restore`. See"),
        ("GET k", 2, "No such command 'GET'. Use `shardkv get`. See"),
        ("help", 2, "No such command 'help'. Use `shardkv --help`. See"),
        ("get k --json", 2, "No such option '--json'. Use -o json. See `shardkv get --help`"),
        (
            "put k",
            2,
            "Missing argument 'VALUE': give the value, - to read it from standard input, or --file. See",
        ),
        ("put k v --file text", 2, "give VALUE or --file, not both. See"),
        (
            "cas k - -",
            2,
            "only one of OLD and NEW can come from standard input: read the other with --file. See",
        ),
        (
            "get k --controllers ''",
            2,
            "--controllers: there are no addresses: leave the option out for the cluster in ./data. See",
        ),
        ("certs d --name ca", 2, "'ca' cannot name the files: the CA has ca.pem and ca.key"),
        ("certs d --name CA", 2, "'CA' cannot name the files"),
        ("certs d --name ../x", 2, "'../x' cannot name the files"),
        ("certs d --host 10.0.0.1:7400", 2, "'10.0.0.1:7400' is not the name or the address of a host"),
        ("certs ''", 2, "Invalid value for 'DIRECTORY': it is empty"),
        ("up --data ''", 2, "Invalid value for '--data': it is empty"),
        ("--controllers a:1", 2, "Missing command. See `shardkv --help`"),
        ("get k --user ''", 2, "'--user': use only printable characters"),
        (
            f"--timeout 0.05 --controllers {CLOSED_ADDRESS} admin member list 1",
            3,
            "no controller replied within 0.05 s",
        ),
        ("up --groups 1000000000", 2, "1000000000 is not in the range 1<=x<=500"),
        ("up --groups 400 --replicas 31", 2, "are 12,403 processes: on one machine, a cluster has at most 500"),
        ("bench --value-size 99999999999", 2, "is not in the range 0<=x<=16777216"),
        ("bench --blocking --clients 6000", 2, "the limit is 5000 threads"),
        ("bench --rate nan", 2, "nan is not a rate above 0"),
        ("bench --rate 1e300", 2, "1e300 is too much: the limit is 10000000 a second"),
        ("bench --rate 1e9x", 2, "1e9x is too much: the limit is 1000x"),
        (
            "get k --controllers a:1;b:2",
            2,
            "'a:1;b:2' is not host:port: 'a:1;b' is not the name or the address of a host",
        ),
        ("get k --controllers tcp:h:1", 2, "'tcp:h:1' is not host:port"),
        ("get k --controllers [127.0.0.1:1", 2, "is not the name or the address of a host"),
        ("get k --controllers a..b:1", 2, "'a..b' is not the name or the address of a host"),
        (
            "serve redis --host ''",
            2,
            "'' is not the name or the address of a host, like 127.0.0.1; 0.0.0.0 is every interface",
        ),
        ("load --from redis://[::1", 1, "--from takes redis://[USER:PASSWORD@]HOST[:PORT]"),
        ("load --from redis://a:b/c@127.0.0.1", 1, "in the password, write / as %2F"),
        ("backup list s3://KEY:a/b@c@bucket/x", 1, "the address has a login: AWS_ACCESS_KEY_ID"),
        ("backup list http://TOKEN@host/x", 1, "'http://…@host/x' is not the place of a backup"),
        ("backup list http://KEY:a/b@c@host/x", 1, "'http://…@host/x' is not the place of a backup"),
        ("load redis://app:TOKEN@h:1/0", 2, "to copy a Redis, use --from"),
        (f"dump redis://app:TOKEN@h:1/0 {HERE}", 1, "shardkv: redis:/…@h:1/0: No such file"),
        (
            "get k --controllers shardkv://app:TOKEN@h:1",
            2,
            "'…@h:1' is not host:port with a port from 1 to 65535: write h:1. See",
        ),
        ("shardkv://app:TOKEN@h:1", 2, "No such command 'shardkv://…@h:1'"),
        ("admin member add 1 4=app:TOKEN@h:1", 2, "replica 4: '…@h:1' is not host:port"),
        (
            "health eu-central-1-shardkv-controller-0",
            2,
            "add the port, as in eu-central-1-shardkv-controller-0:7400",
        ),
        ("health a:1,b:2", 2, "give one address here, not 2"),
        ("health a:1;b:2", 2, "'a:1;b:2' is not host:port"),
        ("admin member add 1 4=a:1,b:2", 2, "replica 4: give one address here, not 2"),
        ("admin join 3 a:1;b:2", 2, "group 3: 'a:1;b:2' is not host:port"),
        ("serve group --join a:1,b:2 --id 1 --gid 1 --data d", 2, "'--join': give one address here, not 2"),
        (
            "backup list bk2",
            1,
            "'bk2' is not the place of a backup: use ./bk2 for a directory, or s3://bk2 for a bucket",
        ),
        ("restore ~/bk", 1, "use /directory, ./directory or s3://bucket/prefix"),
        ("get k --controllers localhost", 2, "add the port, as in localhost:7400"),
        ("get k --controllers http://127.0.0.1:7400/", 2, "65535: write 127.0.0.1:7400. See"),
        ("get k --controllers ::1", 2, "'::1' is not host:port: write [::1]:7400"),
        ("health :7403", 2, "add the host, as in 127.0.0.1:7403"),
        ("serve group --join 7409 --id 1 --gid 1 --data d", 2, "add the host, as in 127.0.0.1:7409"),
        ("admin join 127.0.0.1:7403", 2, "as in `shardkv admin join 3 10.0.0.7:7400`"),
        ("admin member add 1 127.0.0.1:7409", 2, "add the new replica's number, as in 4=127.0.0.1:7409"),
        (
            "recover . --writes-may-be-lost",
            1,
            "it has no identity.json. Choose one below it, such as group-1-0",
        ),
        (
            f"admin --timeout 0.05 --controllers={CLOSED_ADDRESS} member list 1",
            3,
            "no controller replied within 0.05 s",
        ),
    ],
)
def test_the_error_says_what_to_do(
    line: str, status: int, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text").write_text("no key\n")
    (tmp_path / "group-1-0").mkdir()
    (tmp_path / "group-1-0" / "identity.json").touch()
    result = run(line)
    assert result.exit_code == status and result.stderr.count("\n") == 1, result.output
    assert message in result.stderr


def test_shared_options_before_the_command_override_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("SHARDKV_CONTROLLERS", "127.0.0.1:2")
    monkeypatch.setenv("SHARDKV_TIMEOUT", "0.05")
    assert f"within 0.05 s ({CLOSED_ADDRESS}:" in run(f"--controllers {CLOSED_ADDRESS} status").stderr


def test_an_empty_variable_is_named_and_not_taken_for_an_address(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """`SHARDKV_CONTROLLERS=$HOSTS` with HOSTS unset must not silently fall back to the cluster in ./data."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SHARDKV_CONTROLLERS", "")
    assert "SHARDKV_CONTROLLERS is empty: use --controllers" in run("get k").stderr
    (tmp_path / "data").mkdir()
    (tmp_path / "data/cluster.json").write_text(f'{{"controllers": ["{CLOSED_ADDRESS}"]}}')
    message = "shardkv: SHARDKV_CONTROLLERS is empty, so this is the cluster in ./data\n"
    for line in ("get k", "status"):
        stderr = run(f"{line} --timeout 0.05").stderr
        assert stderr.startswith(message) and stderr.count(message) == 1 and CLOSED_ADDRESS in stderr
    assert message not in run(f"get k {HERE}").stderr


def test_a_redis_proxy_for_other_machines_says_what_protects_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shardkv_addons.proxy.run.run_proxy", lambda *options, **_: options[-1](6379))
    line = f"serve redis --controllers {CLOSED_ADDRESS} --host"
    assert run(f"{line} localhost").stderr == ""
    assert len(run(f"{line} 0.0.0.0").stderr.splitlines()) == 1
    lines = run(f"{line} 0.0.0.0 --no-access-control").stderr.splitlines()
    assert "0.0.0.0:6379 is open to other machines WITHOUT TLS" in lines[0] and "--tls-cert" in lines[0]
    assert "`shardkv admin access enable`" in lines[1]


def test_an_argument_that_is_not_text_causes_no_internal_error() -> None:
    with pytest.raises(UnicodeEncodeError) as error:
        "caf\udce9".encode()
    assert explain_error(error.value) == (r"'caf\udce9' is not UTF-8", 2)


@pytest.mark.costly
@pytest.mark.parametrize("word", ["x" * 5000, "x\nshardkv: backup 42 is complete", "\n" * 300])
@pytest.mark.parametrize(
    "line", [["get", "{}"], ["{}"], ["get", "k", "--limit={}"], ["serve", "group", "--id", "{}"]]
)
def test_an_error_repeats_an_argument_on_one_line_and_not_at_length(word: str, line: list[str]) -> None:
    forget()
    here = ["--controllers", CLOSED_ADDRESS, "--timeout", "0.05"] if line[0] == "get" else []
    stderr = CliRunner().invoke(main, [*here, *(each.format(word) for each in line)]).stderr
    assert stderr.count("\n") == 1 and len(stderr) < 700, stderr


def test_a_token_with_foreign_characters_is_rejected_before_it_is_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SHARDKV_TOKEN", "caf\udce9")
    assert (
        "--user app: the user's token has characters that no token has"
        in run(f"get k --user app {HERE}").stderr
    )


@pytest.mark.processes
def test_a_shell_completes_commands() -> None:
    """Neither completion nor a bare `shardkv` ends in a traceback."""
    asked = {"_SHARDKV_COMPLETE": "bash_complete", "COMP_WORDS": "shardkv --timeout 5 put-", "COMP_CWORD": "3"}
    result = subprocess.run(SHARDKV, env=os.environ | asked, capture_output=True, text=True, timeout=60)
    assert result.stdout == "plain,put-if-absent\n" and not result.stderr
    alone = subprocess.run(SHARDKV, capture_output=True, text=True, timeout=60)
    assert alone.returncode == 2 and "put-if-absent" in alone.stderr and "Traceback" not in alone.stderr


@pytest.mark.parametrize("command", ["scan z a", "count z a", "delete-range z a"])
def test_a_reversed_range_causes_a_warning(command: str) -> None:
    """It is no error, because a script may compute one. But a user who swaps the ends should not conclude that
    there is no data.
    """
    assert "no key is in this range, because START is after END" in run(f"{command} {HERE}").stderr
    assert "no key is in this range" not in run(f"{command.replace('z a', 'a z')} {HERE}").stderr


SLOW_NAMES = """
import socket, sys, threading
socket.getaddrinfo = lambda *_, **__: threading.Event().wait(30)
sys.modules["uvloop"] = None
sys.argv[1:] = ["get", "k", "--controllers", "some.where:1", "--timeout", "0.05"]
from shardkv.__main__ import main
main()
"""


@pytest.mark.processes
def test_a_command_does_not_wait_for_the_lookup_of_a_name() -> None:
    """The command exits after its error, even while the system's resolver is still blocked."""
    result = subprocess.run([sys.executable, "-c", SLOW_NAMES], capture_output=True, text=True, timeout=25)
    assert result.returncode == 3 and "some.where:1" in result.stderr


class WebServer(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        self.request.recv(1 << 16)
        self.request.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        self.request.recv(1)  # Let the client close the connection first, or it may not get the reply.


@pytest.mark.processes
def test_the_port_of_another_program_is_one_error() -> None:
    """The command does not print a line for each attempt to connect."""
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), WebServer) as server:
        threading.Thread(target=server.serve_forever).start()
        address = f"127.0.0.1:{server.server_address[1]}"
        command = [*SHARDKV, "get", "k", "--controllers", address, "--timeout", "1.5"]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60)
        server.shutdown()
    assert result.returncode == 3 and result.stderr.count("\n") == 1
    assert f"{address}: the other end does not speak this protocol: it sent b'HTTP" in result.stderr


@pytest.fixture(scope="module")
def cluster() -> Iterator[ThrowawayCluster]:
    with ThrowawayCluster(groups=1) as made:
        yield made


@pytest.mark.processes
def test_a_group_is_not_mistaken_for_the_controllers(cluster: ThrowawayCluster) -> None:
    """A clerk moves on to another address, and `status` explains the mistake."""
    group, right = (
        ",".join(cluster.cluster().addresses(*whose)) for whose in (("group", 1), ("controller", 0))
    )
    for command in ("status", "get k"):
        result = run(f"{command} --controllers {group} --timeout 1.5")
        assert result.exit_code == 3
        assert f"{group}: this process is a replica of a group, not a controller" in result.stderr
    result = run(f"admin join 2 {right} --controllers {right}")
    assert result.exit_code == 1 and f"{right} is a controller, not a replica of group 2" in result.stderr
    for _ in range(4):  # A client begins with any of the addresses.
        assert run(f"put k v --controllers {group},{right}").exit_code == 0


@pytest.mark.processes
def test_a_star_is_literal_and_causes_a_hint_about_prefix(cluster: ThrowawayCluster) -> None:
    """Otherwise `scan 's*'` would show all keys from there on, as if they matched."""
    here = f"--controllers {','.join(cluster.controllers)}"
    for key in ("star/1", "star*2", "zebra"):
        assert run(f"put {key} v {here}").exit_code == 0
    hint = "a star is an ordinary character here, so --prefix sta names all keys that begin with sta\n"
    for line in (
        "scan sta*",
        "scan --keys-only sta*",
        "scan --prefix sta*",
        "count sta*",
        "delete --prefix sta*",
    ):
        assert run(f"{line} {here}").stderr.endswith(hint), line
    assert run(f"delete sta* {here}").stderr.endswith(f"{hint}shardkv: sta*: no such key\n")
    assert run(f"scan * {here}").stderr.endswith("so leave it out\n")
    for line in ("delete *", "delete --prefix *"):
        assert "so `shardkv delete-range '' ''` deletes all keys\n" in run(f"{line} {here}").stderr
    literal = run(f"scan --prefix star* {here}")
    assert (literal.stdout, literal.stderr) == ("star*2\tv\n", "")
    assert run(f"scan star* star+ {here}").stdout == literal.stdout


@pytest.mark.processes
def test_a_value_comes_from_an_argument_a_file_or_standard_input(
    cluster: ThrowawayCluster, tmp_path: Path
) -> None:
    """`put k -` reads standard input, and does not store a dash."""
    data = bytes(range(256)) * 1000
    (tmp_path / "file").write_bytes(data)
    here = ["--controllers", ",".join(cluster.controllers)]

    def typed(*line: str, given: bytes = b"") -> bytes:
        done = CliRunner().invoke(main, [*here, *line], input=given)
        assert done.exit_code == 0, done.stderr
        return done.stdout_bytes

    for line in (["put", "k"], ["append", "new"], ["put-if-absent", "other"]):
        typed(*line, "--file", str(tmp_path / "file"))
        assert typed("get", line[1]) == data
    typed("put", "k", "-", given=b"old")
    typed("cas", "k", "-", "--file", str(tmp_path / "file"), given=b"old")
    assert typed("get", "k") == data


@pytest.mark.processes
def test_a_terminal_gets_no_control_characters_and_a_pipe_all_bytes(cluster: ThrowawayCluster) -> None:
    value = "a\tb\n\x1b[31mred\x07 €"
    at = ["--controllers", cluster.controllers[0]]
    CliRunner().invoke(main, ["put", "shown", value, *at])
    assert (
        subprocess.run([*SHARDKV, "get", "shown", *at], capture_output=True, timeout=60).stdout
        == value.encode()
    )

    def shown(*command: str) -> bytes:
        ours, its = pty.openpty()
        latin = os.environ | {"PYTHONIOENCODING": "latin-1"}  # This terminal cannot show the last character.
        assert subprocess.run([*SHARDKV, *command, *at], stdout=its, env=latin, timeout=60).returncode == 0
        os.close(its)
        found = os.read(ours, 1000).replace(b"\r\n", b"\n")
        os.close(ours)
        return found

    assert shown("get", "shown") == b"a\tb\n\\x1b[31mred\\x07 \\u20ac\n"
    assert b'shown,"a\tb\n\\x1b[31mred\\x07 \\u20ac",,\n' in shown(
        "dump", "--format", "csv", "--prefix", "shown"
    )


def test_a_data_directory_of_another_program_matters_only_without_controllers(tmp_path, monkeypatch) -> None:
    def stat(path, *arguments, real=os.stat, **options):
        if str(path).startswith("data/"):
            raise PermissionError(13, "Permission denied", str(path))
        return real(path, *arguments, **options)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(options, "_options", options.ConnectionOptions())
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "cluster.json").write_text("[]")
    for stat_function in (os.stat, stat):  # Root can read every file, so the second error is simulated.
        monkeypatch.setattr(os, "stat", stat_function)
        assert options.find_controllers("127.0.0.1:1") == ("127.0.0.1:1",)
        assert (options.find_tls(), options.find_login(), options.find_local_cluster()) == (None,) * 3
        options.forget_options()
        with pytest.raises(Failed, match="Give the addresses with --controllers"):
            options.find_controllers(None)
