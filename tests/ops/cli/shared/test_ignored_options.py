"""A command warns of each option or variable that has no effect, and of no other."""

import shlex
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.wire.security.auth import NodeName
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.main import main
from shardkv_ops.cli.shared.common import handle_errors
from shardkv_ops.cli.shared.ignored_options import IGNORED_WHEN
from shardkv_ops.cli.shared.options import find_login
from shardkv_ops.process.certificates import Authority
from shardkv_ops.process.secret_file import fresh_secret, write_secrets
from tests.ops.cli.commands import CLOSED_ADDRESS, COMMANDS, forget
from tests.wire.certificates import certified, flags

CONTROLLER = f"serve controller --id 1 --peers {CLOSED_ADDRESS} --data data/c"
NODE = f"node --address 127.0.0.1 --join {CLOSED_ADDRESS} --data n"


@pytest.fixture(autouse=True)
def _in_a_local_cluster(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/cluster.json").write_text(f'{{"controllers": ["{CLOSED_ADDRESS}"]}}')
    write_secrets(Path("data/secret"), [fresh_secret()])
    Path("token").write_text("abc")
    Path("server.toml").write_text('tls-ca = "token"\nlog-level = "ERROR"')


def stderr_of(line, status=0):
    """Run a line like `USER=ann get k`, whose variables get the prefix SHARDKV_."""
    words, variables = shlex.split(line), {}
    while "=" in words[0]:
        name, value = words.pop(0).split("=")
        variables[f"SHARDKV_{name}"] = value
    forget()
    result = CliRunner().invoke(main, words, env=variables)
    assert result.exit_code == status, result.output
    return result.stderr


@pytest.fixture
def _only_logging_in(monkeypatch):
    @handle_errors
    def log_in_twice(**_):
        find_login()
        find_login()

    for command in COMMANDS.values():
        monkeypatch.setattr(command, "callback", log_in_twice)


@pytest.mark.usefixtures("_only_logging_in")
@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("admin move 1 2 --wait-timeout 5", "--wait-timeout is ignored without --wait"),
        ("admin move 1 2 --wait-timeout 5 --wait", ""),
        ("admin node decommission h --wait-timeout 5", "without --wait"),
        ("admin leave 1 --force --data-is-lost", "--force is ignored with --data-is-lost"),
        ("admin leave 1 --force", ""),
        ("admin revoke --list --force", "with --list"),
        ("backup list ./b --region r", "--region is ignored unless"),
        ("backup list s3://b --region r", ""),
        ("bench --mix read=1 --read-ratio 0", "--read-ratio is ignored with --mix"),
        ("certs pki --client --host h", "--host is ignored with --client"),
        ("certs pki --http --cluster c", "--cluster is ignored with --http"),
        ("certs pki --client", ""),
        ("init --recover --replace-after 1h", "with --recover"),
        ("load --from redis://h --encoding utf-8", "with --from"),
        ("load --format jsonl --dialect quoted", "with --format jsonl"),
        ("lock -E 9 name true", "without --wait"),
        ("lock -E 9 --wait 0 name true", ""),
        ("monitoring alerts --controllers h:1", "except for"),
        ("CONTROLLERS=h:1 monitoring alerts", ""),
        (f"{CONTROLLER} --web-open", "without --web"),
        (f"{CONTROLLER} --no-web-open", ""),
        (f"{NODE} --web-host h", "without --web"),
        (f"{NODE} --web-host h --web-host i --web", ""),
        ("delete --prefix a --prefix=b", "--prefix is given 2 times"),
        ("--controllers h:1 admin query --controllers i:1", "--controllers is given 2 times"),
        ("--timeout 1 get k --timeout 2 --escaped --escaped", ""),
        ("lock --ttl 5 name -- program --ttl 5", ""),
        ("BACKUP_KEY_FILE= backup create ./b", "NOT encrypted"),
        ("BACKUP_KEY_FILE= backup create ./b --key-file k", ""),
        ("BACKUP_KEY_FILE= get k", ""),
        ("USER= get k", "SHARDKV_USER is empty"),
        ("TLS_CRL= get k", "SHARDKV_TLS_CRL is empty"),
        (f"NODE_SECRET_FILE= {NODE}", "SHARDKV_NODE_SECRET_FILE is empty"),
        (f"CONTROLLER_SECRET_FILE= {CONTROLLER}", "SHARDKV_CONTROLLER_SECRET_FILE is empty"),
        (f"CONTROLLER_AUDIT_LOG=stderr {CONTROLLER}", "use SHARDKV_CONTROLLER_AUDIT"),
        ("REDIS_PORT=6000 serve redis", "use --port"),
        ("REDIS_PORT=tcp://h:6379 serve redis", ""),
        ("TOKEN=abc get k", "acts as the operator"),
        ("TOKEN=abc get k --user ann", ""),
        ("TOKEN=xyz get k --user ann --token-file token", "the token comes from token"),
        ("TOKEN=abc USER=ann get k --secret-file data/secret", "--secret-file is ignored"),
        ("TOKEN=abc SECRET_FILE=data/secret get k --user ann", ""),
    ],
)
def test_a_setting_without_effect_gets_one_warning(line, warning):
    stderr = stderr_of(line)
    assert warning in stderr and len(stderr.splitlines()) == bool(warning)


def test_each_rule_fits_the_commands_that_it_applies_to():
    unused = set(IGNORED_WHEN)
    for path, command in COMMANDS.items():
        values = {parameter.opts[-1]: "" for parameter in command.params}
        for key in IGNORED_WHEN.keys() & {*values, *(" ".join((*path, option)) for option in values)}:
            unused.discard(key)
            for condition in IGNORED_WHEN[key]:
                condition.holds(values)  # This raises KeyError if the command lacks an option.
    assert not unused


@pytest.mark.usefixtures("_only_logging_in")
def test_the_local_secret_does_not_silently_override_a_certificate(tmp_path):
    user, node = (shlex.join(flags(certified(Authority(tmp_path), name))) for name in ("ann", NodeName("c")))
    assert stderr_of(f"get k {user}").count("not as the certificate's user ann") == 1
    assert not stderr_of(f"get k {user} --secret-file data/secret")
    assert not stderr_of(f"get k {node}")


def test_a_server_warns_if_an_admins_variable_overrides_its_file(monkeypatch):
    monkeypatch.setattr("shardkv_ops.cli.run.serve._run", lambda options: None)
    line = f"{CONTROLLER} --config server.toml"
    assert "tls-ca in the file of --config is ignored" in stderr_of(f"TLS_CA=data/secret {line}")
    assert not stderr_of(f"TLS_CA=token CONTROLLER_LOG_LEVEL=INFO {line}")


def test_a_server_uses_only_the_secret_of_a_local_cluster_by_default(monkeypatch):
    started = []
    monkeypatch.setattr("shardkv_ops.cli.run.serve.run", started.append)
    assert not stderr_of(CONTROLLER)
    Path("data/cluster.json").unlink()
    assert "secret is ignored outside" in stderr_of(CONTROLLER)
    assert "SHARDKV_SECRET_FILE is ignored" in stderr_of(f"SECRET_FILE=data/secret {CONTROLLER}")
    Path("data/secret").unlink()
    assert not stderr_of(CONTROLLER)
    assert [options.secret_file for options in started] == [Path("data/secret").resolve(), None, None, None]


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("--workload a --read-ratio 0", "--workload is ignored with --read-ratio, except for its zipfian"),
        ("--workload put --mix read=1 --distribution latest", "--workload is ignored with --mix\n"),
        ("--consistency any", "--consistency is ignored"),
        ("--workload a --consistency any", ""),
        ("--read-ratio 0", ""),
    ],
)
def test_bench_says_which_workload_wins(options, warning, monkeypatch):
    def stop_here(*_):
        raise Failed("far enough")

    monkeypatch.setattr("shardkv_addons.benchmark.cli.bench._query_map", stop_here)
    stderr = stderr_of(f"bench {options}", status=1)
    assert warning in stderr and stderr.count("ignored") == bool(warning)


@pytest.mark.parametrize(
    ("line", "is_ignored"), [("dump", True), ("dump keys.csv", False), ("dump --format csv", False)]
)
def test_dump_warns_that_json_lines_ignore_the_apostrophe(line, is_ignored):
    stderr = stderr_of(f"{line} --apostrophe --timeout 0.05", status=3)
    assert ("--apostrophe is ignored for JSON Lines" in stderr) == is_ignored
