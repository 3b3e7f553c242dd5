"""Compares help texts with what commands do, on one real cluster.

Every command's JSON has the fields in its help. It is all one test, because starting a cluster takes longer
than the commands.
"""

import json
import os
import shlex
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv.testing import ThrowawayCluster
from shardkv_ops.cli.main import main
from tests.compat.stored_clusters import unpack
from tests.ops.cli.commands import COMMANDS, forget
from tests.ops.cli.json_fields import NEEDS_NODES, described, fields

pytestmark = [pytest.mark.smoke, pytest.mark.timeout(180)]  # About 70 commands run one after the other.

# These run until they are stopped.
PRINTS_NONE = {
    ("serve", "controller"),
    ("serve", "group"),
    ("serve", "redis"),
    ("serve", "http"),
    ("node",),
    ("watch",),
    ("lock",),
}

# Each command once, with valid arguments. Each builds on the state that the previous ones left.
SCENARIO = """
put k v
put-if-absent k w
get k
append k w
cas k vw x
incr n 5
expire k 100
ttl k
holder nobody
queue jobs
scan
ls
count
tx {file}
dump dump.csv
load dump.csv
delete n
health {group}
monitoring alerts
status
top --count 1
admin status
admin query
admin split 1 !
admin merge 1
admin move 1 2 --wait
admin assign 1 --prefix zz --wait
admin scatter zz --wait
admin rebalance
admin join 1 {group} --if-new
admin transfer-leader 1 1
admin pin 1
admin unpin 1
admin move-rate 10
admin move-rate 0
admin raise-level
admin retain config/
put config/a 1
history config/ --since 1h
undo config/ --since 1h --partial --yes
admin retain --clear --yes
admin auto off
admin history
admin heat
admin tx list
admin tx resolve 00-1
admin damage
admin check
admin member list 1
admin member add 1 1={group}
admin member promote 1 1
admin member replace 1 1 1={group}
admin member remove 1 9
admin quota set --prefix a --operations 100
admin quota list
admin quota remove --prefix a
admin user add root --role admin
admin user set root --role admin
admin user token root
admin user enable root
admin user list
admin revoke --list
admin access enable
admin access disable
admin access renew-secret
admin user remove root
admin abort-restore
admin rebuild-map
backup key {scratch}/key
backup create file://{scratch}/backup
backup archive file://{scratch}/backup --once
backup forget-archiver
backup list file://{scratch}/backup
backup put-back file://{scratch}/backup --at MOMENT
backup verify file://{scratch}/backup
delete-range ! ~
restore file://{scratch}/backup
backup delete file://{scratch}/backup ID --yes
bench --ops 5 --keys 5 --clients 1
verify --seconds 0.2 --yes
certs {scratch}/certs
delete-range ! ~
upgrade {first}
admin leave 2
up --data {data} --detach
down --data {data}
recover {data}/group-1-0 --writes-may-be-lost --address {group}
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[ThrowawayCluster]:
    # `backup archive` installs its own handler, because it normally has its own process.
    on_sigterm = signal.getsignal(signal.SIGTERM)
    with ThrowawayCluster(groups=2, shards=4, ephemeral=False, auto="off") as made:
        yield made
    signal.signal(signal.SIGTERM, on_sigterm)


def test_json_outputs_match_the_help(
    cluster: ThrowawayCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    # A backup lowers its priority, which must not affect the test process.
    monkeypatch.setattr(os, "nice", lambda by: 0)
    (tmp_path / "script").write_text("put t 1\n")
    places = {
        "group": cluster.cluster().addresses("group", 1)[0],
        "data": str(cluster.directory),
        "scratch": str(tmp_path),
        "file": str(tmp_path / "script"),
        "first": str(unpack("f3823ff", "data", tmp_path)),
    }
    backup, moment = "", ""
    seen, wrong = dict[str, tuple[bool, set[str]]](), []
    for line in SCENARIO.strip().splitlines():
        words = shlex.split(line.format(**places).replace("ID", backup).replace("MOMENT", moment))
        path = next(path for size in (3, 2, 1) if (path := tuple(words[:size])) in COMMANDS)
        name = " ".join(path)
        forget()
        environment = {} if name in ("up", "down", "recover") else cluster.environment
        result = CliRunner().invoke(main, [*words, "-o", "json"], env=environment)
        if result.exit_code not in (0, 1) or '"error"' in result.stdout[:30]:
            wrong.append(f"{line}: exit {result.exit_code}: {result.output}")
            continue
        document = json.loads(result.stdout.splitlines()[0])
        if name == "backup create":
            backup, moment = document["id"], document["moment"]
        is_list, names = fields(document)
        seen[name] = is_list, names - {"served", "moved", "error"}  # `--wait` and a failure add these fields.
    assert not wrong, "\n".join(wrong)
    assert {tuple(name.split()) for name in seen} == set(COMMANDS) - PRINTS_NONE - NEEDS_NODES, (
        "every command is in the scenario"
    )
    rows = "\n".join(
        f"{name}: {'a list of ' if is_list else ''}{', '.join(sorted(names))}"
        for name, (is_list, names) in sorted(seen.items())
        if described(name) != (is_list, names) and not (is_list and not names and described(name)[0])
    )
    assert not rows, f"the help should say:\n{rows}"
