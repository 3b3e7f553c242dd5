"""The rows of the command line. They run in this order, and each leaves the data set as it has found it."""

import re
import time
from pathlib import Path

from tests.compat.stored_clusters import unpack
from tests.majority.cells import WORKS, Cells, Condition, Kind, Refusal, Row
from tests.majority.cluster import HIGH, KEYS, LOW, Cluster
from tests.ops.cli.commands import COMMANDS

REJECTED, UNREACHABLE = 1, 3

# In a cause, {faulty} stands for any address of the faulty machine.
NO_CONTROLLER = Refusal(UNREACHABLE, "no controller replied", "Start the controllers|`shardkv status`")
OUTAGE_REPORT = Refusal(UNREACHABLE, "! .*controller", "[Ss]tart|log")

ALWAYS = Cells(dead=WORKS, frozen=WORKS, no_controllers=WORKS, narrow=WORKS, expired=WORKS, slow_dns=WORKS)
WITH_CONTROLLERS = ALWAYS._replace(no_controllers=NO_CONTROLLER)
REPORTS_OUTAGE = ALWAYS._replace(no_controllers=OUTAGE_REPORT)


def with_every_machine(refusal: Refusal, otherwise: Cells = WITH_CONTROLLERS) -> Cells:
    """The cells of an exception to the rule. docs/guarantees.md lists each."""
    return otherwise._replace(dead=refusal, frozen=refusal, expired=refusal)


NODES, BY_HAND, TLS, LOCAL = (Kind.NODES,), (Kind.BY_HAND,), (Kind.TLS,), (Kind.LOCAL,)
# Real nodes also run the rows that move much data or call many processes, because their connections differ.
ALL_NODES = NODES + TLS
SIMULATED = NODES + BY_HAND
ANY = ALL_NODES + BY_HAND


def name_of(line: str) -> str:
    words = tuple(line.split())
    return " ".join(next(path for path in COMMANDS if words[: len(path)] == path))


def command(line, cells, kinds=NODES, shows="", before=()) -> Row:
    """A row that runs `line`.

    `shows` is a regular expression for the output, or a function of the cluster and the output. `before` has
    command lines and functions of the cluster.
    """

    def run(cluster: Cluster) -> None:
        output = cluster.run(line)
        assert shows(cluster, output) if callable(shows) else re.search(shows, output), output[:1000]

    def prepare(cluster: Cluster) -> None:
        for step in before:
            if callable(step):
                step(cluster)
            elif cluster.condition is not Condition.NO_CONTROLLERS:
                cluster.run(step)

    return Row(name_of(line), run, cells, kinds, prepare)


def has_data(cluster: Cluster, output: str) -> bool:
    return all(value.decode() in output for value in cluster.data.values())


def find_last_shard(cluster: Cluster) -> None:
    """Note the shard with the upper half of the data, and the group that does not have it."""
    cluster.shard, cluster.other_group = 1, 1
    if cluster.condition is not Condition.NO_CONTROLLERS:
        shard = cluster.shard_of(HIGH)
        cluster.shard, cluster.other_group = shard["id"], 3 - shard["gid"]


def find_earlier_backup(cluster: Cluster) -> None:
    cluster.backup = cluster.json("backup list ./earlier")[0]["id"]


def note_time(cluster: Cluster) -> None:
    """Note a time that is after all earlier changes and before all later ones, on every server's clock."""
    clock_error = 0 if cluster.kind is Kind.TLS else 3
    time.sleep(clock_error + 1)
    cluster.noted_time = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time()))
    time.sleep(clock_error)


def hold_lock(cluster: Cluster) -> None:
    if cluster.condition is not Condition.NO_CONTROLLERS:
        cluster.held = cluster.new_clerk().lock("job", text="mine", ttl=600)
        cluster.held.acquire()


def release_lock(cluster: Cluster) -> None:
    if cluster.condition is not Condition.NO_CONTROLLERS:
        cluster.held.release()


DATA = [
    command("put key --file value", WITH_CONTROLLERS, ALL_NODES),
    command(
        "get key", WITH_CONTROLLERS, ALL_NODES, shows=lambda cluster, output: output == cluster.value.decode()
    ),
    command("get key --consistency any", WITH_CONTROLLERS, shows="vvv"),
    command("get key --consistency stale", WITH_CONTROLLERS, shows="vvv"),
    command("put-if-absent count 1", WITH_CONTROLLERS),
    command("cas count 1 2", WITH_CONTROLLERS),
    command("append count 0", WITH_CONTROLLERS),
    command("incr count", WITH_CONTROLLERS, shows="21"),
    command("put conditional 1 --if-version 0", WITH_CONTROLLERS),
    command("expire count 1000", WITH_CONTROLLERS),
    command("ttl count", WITH_CONTROLLERS, shows=r"9\d\d|1000"),
    command("delete key", WITH_CONTROLLERS),
    command("tx script", WITH_CONTROLLERS),
    command("ls data/", WITH_CONTROLLERS, shows=HIGH.decode()),
    command("scan --prefix data/", WITH_CONTROLLERS, ALL_NODES, shows=has_data),
    command("count --prefix data/", WITH_CONTROLLERS, shows=str(len(KEYS))),
    command("dump - --prefix data/", WITH_CONTROLLERS, shows=has_data),
    command(f"watch data/ --limit {len(KEYS) + 1}", WITH_CONTROLLERS, shows=LOW.decode()),
    command("admin retain data/", WITH_CONTROLLERS, ALL_NODES, shows="are retained"),
    command("delete-range data/ data0", WITH_CONTROLLERS, ALL_NODES, before=[note_time]),
    command("history data/ --since {noted_time}", WITH_CONTROLLERS, ALL_NODES, shows=has_data),
    command(
        "undo data/ --since {noted_time} --yes", WITH_CONTROLLERS, ALL_NODES, shows=f"{len(KEYS)} keys restored"
    ),
    command("load data.jsonl", WITH_CONTROLLERS, ALL_NODES, shows=str(len(KEYS))),
    command("admin retain --clear --yes", WITH_CONTROLLERS, ALL_NODES),
    command("queue jobs", WITH_CONTROLLERS, shows="0 waiting"),
    command("holder job", WITH_CONTROLLERS, shows="mine", before=[hold_lock]),
]


NOT_COMPARED = Refusal(
    REJECTED, "no difference was found, but {faulty}, {faulty}, {faulty} could not be", "`shardkv status`"
)

OBSERVING = [
    command("status", REPORTS_OUTAGE, ALL_NODES, shows="leader"),
    command("admin status", REPORTS_OUTAGE, shows="leader", before=[release_lock]),
    command("top --count 1", REPORTS_OUTAGE, shows="leader"),
    # Without nodes, nothing tells a command where the other processes are.
    command("status", WITH_CONTROLLERS, BY_HAND, shows="leader"),
    command("top --count 1", WITH_CONTROLLERS, BY_HAND, shows="leader"),
    command("admin query", WITH_CONTROLLERS, shows="configuration"),
    command("admin history", WITH_CONTROLLERS, shows="split"),
    command("admin heat", WITH_CONTROLLERS),
    command("admin damage", WITH_CONTROLLERS, shows="no replica"),
    command("admin check --patience 2", with_every_machine(NOT_COMPARED), ANY, shows="agrees"),
    command("admin tx list", WITH_CONTROLLERS, shows="no transaction waits for a decision\n$"),
    command(f"admin tx resolve {'0' * 32}-1", WITH_CONTROLLERS, shows="holds keys"),
    command("admin member list 1", WITH_CONTROLLERS, SIMULATED, shows="leader"),
    command("admin member list 0", WITH_CONTROLLERS, SIMULATED, shows="leader"),
    command("monitoring alerts", ALWAYS, NODES),
]

SETTINGS = [
    command("admin move-rate 100", WITH_CONTROLLERS, SIMULATED, shows="at most 100 MB/s"),
    command("admin move-rate", WITH_CONTROLLERS, shows="at most 100 MB/s"),
    command("admin auto dry-run", WITH_CONTROLLERS, SIMULATED, shows="mode: dry-run"),
    command("admin auto", WITH_CONTROLLERS, SIMULATED, shows="mode: dry-run"),
    command("admin user add app --role read-write", WITH_CONTROLLERS),
    command("admin user set app --role read-only", WITH_CONTROLLERS),
    command("admin user token app", WITH_CONTROLLERS),
    command("admin user list", WITH_CONTROLLERS, shows="app +read-only"),
    command("admin quota set --for-user app --operations 500", WITH_CONTROLLERS),
    command("admin quota list", WITH_CONTROLLERS, shows="app.*500"),
    command("admin quota remove --for-user app", WITH_CONTROLLERS),
    command("admin user enable app", WITH_CONTROLLERS),
    command("admin user remove app", WITH_CONTROLLERS),
    # The groups of a new cluster have the newest level.
    command("admin raise-level", WITH_CONTROLLERS, shows="already"),
]

SHARDS = [
    command("admin pin {shard}", WITH_CONTROLLERS, SIMULATED, before=[find_last_shard]),
    command("admin unpin {shard}", WITH_CONTROLLERS),
    command("admin split {shard} data/99 --wait", WITH_CONTROLLERS, SIMULATED, shows="every shard serves"),
    command("admin merge {shard} --wait", WITH_CONTROLLERS, SIMULATED, shows="every shard serves"),
    command(
        "admin move {shard} {other_group} --wait",
        WITH_CONTROLLERS,
        ANY,
        shows="every shard serves",
        before=[find_last_shard],
    ),
    command("admin assign 1 --prefix data/7 --wait", WITH_CONTROLLERS, shows="every shard serves"),
    command("admin scatter data/2 data/4 --wait", WITH_CONTROLLERS, shows="every shard serves"),
    command("admin rebalance --wait", WITH_CONTROLLERS, shows="every shard serves"),
    command("admin transfer-leader 1", WITH_CONTROLLERS, ANY, shows="instead of"),
    command("admin transfer-leader 0", WITH_CONTROLLERS, SIMULATED, shows="instead of"),
]

BACKUPS = [
    command("backup key backup.key", ALWAYS, ALL_NODES),
    command("backup create ./later --key-file backup.key", WITH_CONTROLLERS, ALL_NODES, shows="of 2 groups"),
    command(
        "backup archive ./later --key-file backup.key --once",
        WITH_CONTROLLERS,
        ALL_NODES,
        before=["load data.jsonl"],
    ),
    command("backup list ./earlier", ALWAYS, shows=str(len(KEYS))),
    command("backup verify ./earlier", ALWAYS, shows="is complete"),
    command(
        "backup put-back ./earlier", WITH_CONTROLLERS, shows="40 are back", before=["delete --prefix data/"]
    ),
    command("restore ./earlier", WITH_CONTROLLERS, shows="restored 40 keys", before=["delete-range '' ''"]),
    command("admin abort-restore", WITH_CONTROLLERS, shows="no restore is under way"),
    command("backup delete ./earlier {backup} --yes", ALWAYS, shows="is deleted", before=[find_earlier_backup]),
]


def start_third_group(cluster) -> None:
    cluster.start_group(3)


def start_newcomer(cluster) -> None:
    cluster.start_newcomer(1)


def unpack_first_release(cluster: Cluster) -> None:
    cluster.first_release = unpack("f3823ff", "data", Path("first-release"))


TOO_FEW_REPLY = Refusal(REJECTED, "would have 2 replicas, of which 1 replies", "Start more of them")

MEMBERS = [
    command(
        "admin join 3 g3-1:1,g3-2:1,g3-3:1 --wait",
        WITH_CONTROLLERS,
        BY_HAND,
        shows="(?s)to group 3.*every shard serves",
        # Keys with a TTL can only move to a group that has reached its feature level.
        before=[start_third_group, *(f"put {key} 1 --ttl 1h" for key in ("0", "A", "data/0", "data/9", "z"))],
    ),
    command("admin leave 3 --wait", WITH_CONTROLLERS, BY_HAND, shows="can be stopped"),
    command(
        "admin member add 1 {newcomer}={newcomer_address} --learner",
        WITH_CONTROLLERS,
        BY_HAND,
        shows="learners",
        before=[start_newcomer],
    ),
    command("admin member promote 1 {newcomer}", WITH_CONTROLLERS, BY_HAND),
    command("admin member remove 1 {newcomer}", WITH_CONTROLLERS, BY_HAND),
    command(
        "admin member replace 1 1 {newcomer}={newcomer_address}",
        WITH_CONTROLLERS,
        BY_HAND,
        shows="replicas 2 at",
        before=[start_newcomer],
    ),
    command("admin member remove 2 2", with_every_machine(TOO_FEW_REPLY), BY_HAND, shows="replicas 1 at"),
    command(
        "upgrade {first_release}",
        WITH_CONTROLLERS,
        BY_HAND,
        shows="in the new cluster",
        before=["delete-range '' ''", unpack_first_release],
    ),
]

LAST_MAJORITY = Refusal(REJECTED, "would have 1 caught-up voter of 3", "First start {faulty}")
RENEW_FIRST = Refusal(REJECTED, LAST_MAJORITY.cause, "First renew the TLS files of {faulty}")
NO_FOUNDING = Refusal(UNREACHABLE, "every node must reply, but {faulty}", "Start it")
NO_RECOVERY = Refusal(UNREACHABLE, NO_FOUNDING.cause, "leave it out", option="--controllers n2:7400,n3:7400")
KEEPS_LEVEL = Refusal(REJECTED, "keeps its level.*{faulty} does not reply", "start or replace it")

MACHINES = [
    command("admin node list", WITH_CONTROLLERS, shows="active"),
    command("admin node pause", WITH_CONTROLLERS),
    command("admin node resume", WITH_CONTROLLERS),
    command("admin node groups 2", WITH_CONTROLLERS),
    command("admin node can-stop {faulty_host}", WITH_CONTROLLERS, ALL_NODES),
    command(
        "admin node can-stop {other_host}", with_every_machine(LAST_MAJORITY)._replace(expired=RENEW_FIRST)
    ),
    command("backup forget-archiver", WITH_CONTROLLERS, shows="expects no archiver"),
    command(
        "admin node decommission {faulty_host} --wait",
        WITH_CONTROLLERS,
        (Kind.WITH_SPARE,),
        shows="is decommissioned",
    ),
    command(
        "init --no-access-control --timeout 8",
        with_every_machine(NO_FOUNDING, ALWAYS),
        (Kind.UNFOUNDED,),
        shows="every shard serves",
    ),
    command("admin raise-level", with_every_machine(KEEPS_LEVEL), (Kind.UPGRADED,), shows="has risen"),
    command(
        "init --recover --timeout 8",
        with_every_machine(NO_RECOVERY, ALWAYS),
        (Kind.MAP_LOST,),
        shows="has new controllers",
    ),
    command(
        "admin rebuild-map --yes",
        ALWAYS,
        (Kind.MAP_LOST,),
        shows="is rebuilt",
        before=[lambda cluster: cluster.until(lambda: cluster.run("admin rebuild-map"))],
    ),
]

ROWS = DATA + OBSERVING + SETTINGS + SHARDS + BACKUPS + MEMBERS + MACHINES
