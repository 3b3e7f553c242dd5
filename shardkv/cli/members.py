"""admin member list, add, promote, remove, replace: the replicas of a group or of the controller.

The group's leader does the work (`raft/reconfigure.py`): newcomers learn first, then all
change at once. Every command says what the members should be, so one that was cut off
may be given again.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from dataclasses import replace as replace_fields
from typing import Any

import click

from shardkv.cli.common import (
    INTERRUPTED,
    MOST,
    UNREACHABLE,
    Failed,
    Number,
    Seconds,
    handled,
    output_of,
    timeout_option,
)
from shardkv.cli.options import cluster_here, controllers_option
from shardkv.cli.output import print_json, print_table, say
from shardkv.cli.session import Session, with_session
from shardkv.observe.logins import LOGIN_ADVICE, role_if_rejected
from shardkv.observe.notes import repair_line, when
from shardkv.observe.overview import ask_status
from shardkv.process.local_cluster import follow
from shardkv.raft.protocol.membership import majority
from shardkv.raft.service import ASK
from shardkv.wire.address import only_address
from shardkv.wire.calls import Code, Unreachable, parse

GID = Number(0)
CALL_SECONDS = 35.0  # a little more than the server gives one attempt
RETRY_SECONDS = 0.2

patient_option = click.option(
    "--timeout",
    type=Seconds(),
    default=120.0,
    show_default=True,
    help="Timeout in seconds. A new replica needs most of it to catch up.",
)
force_option = click.option(
    "--force", is_flag=True, help="Change the members even if too few of them would answer for a majority."
)


@dataclass(frozen=True)
class Members:
    """Replica numbers to addresses."""

    voters: dict[str, str]
    learners: dict[str, str] = field(default_factory=dict)
    disks: dict[str, str] = field(default_factory=dict)  # the incarnations of some

    def everybody(self) -> dict[str, str]:
        return {**self.voters, **self.learners}

    def without(self, number: str) -> Members:
        def rest(members: dict[str, str]) -> dict[str, str]:
            return {node: address for node, address in members.items() if node != number}

        return Members(rest(self.voters), rest(self.learners))


@click.group()
def member() -> None:
    """Show and change the replicas of a group.

    GID is the number of the group; 0 means the controllers.
    """


@member.command("list")
@click.argument("gid", type=GID)
@timeout_option
@controllers_option
@output_of("a list of address, member, replica, role")
@handled
def list_members(gid: int, timeout: float, controllers: str | None, output: str) -> None:
    """List the replicas of group GID, as its leader knows them."""

    async def run(session: Session) -> list[dict[str, object]]:
        rejections: dict[str, str] = {}
        replicas = await ask_replicas(session, gid, timeout, rejections)
        members = leader_of(gid, replicas)["members"]
        return [
            {
                "replica": int(node),
                "address": address,
                "member": {"voters": "voter", "outgoing": "leaving", "learners": "learner"}[kind],
                "role": role_if_rejected(rejections[address])
                if address in rejections
                else (replicas.get(address) or {"role": "no answer"})["role"],
            }
            for kind in ("voters", "outgoing", "learners")
            for node, address in members[kind].items()
            if kind != "outgoing" or node not in members["voters"]
        ]

    rows = with_session(controllers, run)
    if output == "json":
        print_json(rows)
    else:
        print_table(("replica", "address", "member", "role"), [tuple(row.values()) for row in rows])


def _newcomer(text: str) -> tuple[str, str]:
    number, equals, address = text.partition("=")
    advice = ""
    if not equals or not number.isascii() or not number.isdecimal() or not 0 < int(number) <= MOST:
        with suppress(ValueError):
            advice = f": add the new replica's number, as in 4={only_address(text)}"
        raise click.UsageError(f"{text!r} is not NUMBER=HOST:PORT{advice}")
    try:
        return str(int(number)), only_address(address)
    except ValueError as error:
        raise click.UsageError(f"replica {number}: {error}") from None


@member.command()
@click.argument("gid", type=GID)
@click.argument("newcomer", metavar="NUMBER=HOST:PORT")
@click.option("--learner", is_flag=True, help="Add the replica without a vote. `member promote` gives it one.")
@patient_option
@controllers_option
@output_of("changed, learners, members, ok")
@handled
def add(gid: int, newcomer: str, learner: bool, timeout: float, controllers: str | None, output: str) -> None:
    """Add a new replica to group GID. Start it with --join first."""
    number, address = _newcomer(newcomer)

    def target(now: Members) -> Members:
        _check_new(now.everybody(), number, address)
        if number in now.voters:
            return now
        if learner:
            return Members(now.voters, {**now.learners, number: address})
        return Members({**now.voters, number: address}, now.without(number).learners)

    _change(gid, target, number, address, True, timeout, controllers, output)


@member.command()
@click.argument("gid", type=GID)
@click.argument("replica", type=Number())
@patient_option
@controllers_option
@output_of("changed, learners, members, ok")
@handled
def promote(gid: int, replica: int, timeout: float, controllers: str | None, output: str) -> None:
    """Give the learner REPLICA of group GID a vote. The command waits until the learner has caught up."""
    number = str(replica)

    def target(now: Members) -> Members:
        if number not in now.everybody():
            raise Failed(f"{named(gid)} has no replica {replica}; it has {', '.join(now.everybody())}")
        return Members({**now.voters, number: now.everybody()[number]}, now.without(number).learners)

    _change(gid, target, number, None, True, timeout, controllers, output)


@member.command()
@click.argument("gid", type=GID)
@click.argument("replica", type=Number())
@force_option
@patient_option
@controllers_option
@output_of("changed, learners, members, ok")
@handled
def remove(gid: int, replica: int, force: bool, timeout: float, controllers: str | None, output: str) -> None:
    """Remove REPLICA from group GID. Stop its process afterwards."""

    def target(now: Members) -> Members:
        rest = now.without(str(replica))
        if not rest.voters:
            instead = (
                f"remove the group instead, with `shardkv admin leave {gid}`"
                if gid
                else "add another one first"
            )
            raise Failed(f"replica {replica} is the last one of {named(gid)}: {instead}")
        return rest

    _change(gid, target, None, None, force, timeout, controllers, output)


@member.command()
@click.argument("gid", type=GID)
@click.argument("replica", type=Number())
@click.argument("newcomer", metavar="NUMBER=HOST:PORT")
@force_option
@patient_option
@controllers_option
@output_of("changed, learners, members, ok")
@handled
def replace(
    gid: int,
    replica: int,
    newcomer: str,
    force: bool,
    timeout: float,
    controllers: str | None,
    output: str,
) -> None:
    """Replace REPLICA of group GID with NUMBER=HOST:PORT.

    REPLICA may be running or lost. First start the new replica with --join and a new number. If the old replica has a new disk or a new
    address, keep its number: start it with its usual command, and give the same number twice.

    \b
    Examples:
      shardkv admin member replace 1 3 4=10.0.0.9:7400
      shardkv admin member replace 1 3 3=10.0.0.3:7400
    """
    number, address = _newcomer(newcomer)

    def target(now: Members) -> Members:
        present = now.everybody()
        # A replica under its own number may be out already: an earlier attempt was interrupted after it had removed the old disk.
        if str(replica) not in present and number not in present and number != str(replica):
            raise Failed(f"{named(gid)} has no replica {replica}; it has {', '.join(present)}")
        if number != str(replica) and number in now.voters and str(replica) in present:
            # Else a slip of the finger makes the group smaller, and says that it is done.
            raise Failed(
                f"replica {number} is a voter of group {gid} already, so it cannot replace replica {replica}. "
                f"To remove replica {replica}, run `shardkv admin member remove {gid} {replica}`"
            )
        rest = now.without(str(replica))
        _check_new(rest.everybody(), number, address)
        if str(replica) in now.learners:
            return Members(rest.voters, {**rest.learners, number: address})
        return Members({**rest.voters, number: address}, rest.without(number).learners)

    _change(gid, target, number, address, force, timeout, controllers, output, replacing=True)


def _check_new(now: Mapping[str, str], number: str, address: str) -> None:
    if now.get(number, address) != address:
        raise Failed(
            f"replica {number} is at {now[number]}: give the new replica a number that the group has never used"
        )
    if address in [at for node, at in now.items() if node != number]:
        raise Failed(f"another replica of the group is at {address}")


def _change(
    gid: int,
    target: Callable[[Members], Members],
    number: str | None,
    address: str | None,
    force: bool,
    timeout: float,
    controllers: str | None,
    output: str,
    replacing: bool = False,
) -> None:
    """Have the current leader change the group's members from what they are to `target` of that."""
    asked: list[Members] = []

    async def run(session: Session) -> tuple[Members, bool]:
        changed = False
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        before = wanted = None
        why = "no leader answered"
        while loop.time() < deadline:
            try:
                replicas = await ask_replicas(session, gid, min(10.0, timeout))
                leader = leader_of(gid, replicas)
            except Failed as error:
                if error.status != UNREACHABLE:
                    raise
                why = str(error)
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if before is None or wanted is None:
                seen = leader["members"]
                before = Members(seen["voters"], seen["learners"])
                disks = {
                    n: disk
                    for n, disk in leader.get("disks", {}).get("members", {}).items()
                    if n in before.everybody()
                }
                wanted = target(before)
                if address is not None and number is not None:
                    disk = await _disk_at(session, gid, number, address, leader)
                    known = leader["disks"]["members"].get(number, "")
                    if not replacing and number in before.everybody() and disk not in (known, ASK):
                        raise Failed(
                            f"replica {number} is a member with disk {known or '(not known yet)'}, and {address} "
                            f"has {disk}: `admin member replace {gid} {number} {number}={address}`"
                        )
                    changed = disk != known
                    wanted = replace_fields(wanted, disks={number: disk})
                if replace_fields(wanted, disks={}) == before and not changed:
                    return wanted, False
                if not force:
                    _check_quorum(gid, wanted.voters, replicas, number)
                before = replace_fields(before, disks=disks)
            asked.append(wanted)
            request = {**asdict(wanted), "made_for": asdict(before)}
            done, why = await _ask(session, leader["leader"], request, deadline - loop.time())
            if done:
                return wanted, True
            await asyncio.sleep(RETRY_SECONDS)
        raise Failed(
            f"the change was not confirmed within {timeout:.0f} s, and may still happen: {why}. Run the command again",
            UNREACHABLE,
        )

    try:
        members, changed = with_session(controllers, run)
    except KeyboardInterrupt:
        if not asked:
            raise
        text = "interrupted: the change may still happen. Run the command again to complete it"
        raise Failed(f"{text}, or see `shardkv admin member list {gid}`", INTERRUPTED, "Interrupted") from None
    if (cluster := cluster_here(controllers)) is not None:
        follow(cluster, {gid: {int(node): at for node, at in members.everybody().items()}})
        cluster.save()
    if output == "json":
        print_json({"ok": True, "changed": changed, "members": members.voters, "learners": members.learners})
    else:
        say(
            ("" if changed else "nothing to change: ")
            + f"{named(gid)} has the replicas {_told(members.voters)}"
            + (f"; the learners {_told(members.learners)}" if members.learners else "")
        )
        if replacing and number in members.learners:
            say(f"replica {number} has no vote: `shardkv admin member promote {gid} {number}` gives it one")


async def _disk_at(session: Session, gid: int, number: str, address: str, leader: dict[str, Any]) -> str:
    """The incarnation of the disk of the replica that answers at `address`. Raises Failed if that is another one.

    `leader`: what the group's leader says of itself.
    """
    said = await ask_status(session.dialer, address, call_of(gid, "status"))
    if said is None:
        return ASK  # perhaps it only refuses our login, because it does not know the users yet
    if (said.get("gid", 0), str(said["replica"])) != (gid, number):
        raise Failed(
            f"the process at {address} is replica {said['replica']} of group {said.get('gid', 0)}, not replica {number} of group {gid}"
        )
    cluster, own = said.get("cluster"), leader.get("cluster")
    # Processes of two clusters never speak with each other, so the group would wait for the new replica for ever.
    if cluster != own and cluster and own:
        raise Failed(
            f"the process at {address} belongs to cluster {cluster!r}: start it on an empty directory with --cluster {own}"
        )
    return str(said["disks"]["incarnation"])


def _told(members: Mapping[str, str]) -> str:
    return ", ".join(f"{node} at {at}" for node, at in sorted(members.items(), key=lambda item: int(item[0])))


def _check_quorum(
    gid: int, wanted: Mapping[str, str], replicas: Mapping[str, dict[str, Any] | None], number: str | None
) -> None:
    up = sum(replicas.get(address) is not None or node == number for node, address in wanted.items())
    if up < majority(len(wanted)):
        raise Failed(
            f"{named(gid)} would have {len(wanted)} replicas, of which {up} answer: too few for a majority. "
            "Start more of them first, or use --force"
        )


async def _ask(
    session: Session, leader: str, request: Mapping[str, object], seconds: float
) -> tuple[bool, str]:
    """(whether it is done, why not)"""
    try:
        answered = await session.dialer.call(
            leader, "raft.members", json.dumps(request).encode(), min(CALL_SECONDS, max(1.0, seconds))
        )
    except Unreachable as error:
        return False, str(error)
    code, body = parse(answered)
    if code is Code.DENIED:
        raise Failed(body.decode(errors="replace"), kind="PermissionDenied")
    if code is Code.BAD_REQUEST:
        raise Failed(f"refused: {body.decode(errors='replace')}")
    return code is Code.OK, body.decode(errors="replace") or code.name


# ---- what each replica of one group, or of the controllers, answers, and which one leads


CONTROLLERS = 0  # their number as a group


def named(gid: int) -> str:
    return f"group {gid}" if gid else "group 0 (the controllers)"


def call_of(gid: int, what: str) -> str:
    """The name of a call that groups and controllers have under different names, such as `status`."""
    return f"{'kv' if gid else 'ctl'}.{what}"


async def ask_replicas(
    session: Session, gid: int, timeout: float, rejections: dict[str, str] | None = None
) -> dict[str, dict[str, Any] | None]:
    """The status of each replica by its address; None: no answer. Includes replicas that only the group itself knows.

    `rejections`: see `ask_status`. Raises Failed if every replica that runs rejects the login.
    """
    overview = await session.overview(timeout)
    if gid and gid not in overview.config.groups:
        raise Failed(
            f"configuration {overview.config.num} has no group {gid}; `shardkv admin query` lists the groups"
        )
    replicas = dict(overview.groups[gid] if gid else overview.controllers)
    if rejections is not None:
        rejections |= overview.rejections
    if not any(replicas.values()):
        for address, problem in overview.login_problems(gid).items():
            raise Failed(f"{named(gid)}: {address} {problem}. {LOGIN_ADVICE}", kind="PermissionDenied")
    others = {
        address
        for said in list(replicas.values())
        if said
        for kind in said["members"].values()
        for address in kind.values()
    }
    new = sorted(others - replicas.keys() - {""})
    return {**replicas, **dict(zip(new, await ask_each(session, gid, new), strict=True))}


async def ask_each(session: Session, gid: int, addresses: Iterable[str]) -> list[dict[str, Any] | None]:
    """The status of each of these replicas; None: no answer."""
    return await asyncio.gather(
        *(ask_status(session.dialer, address, call_of(gid, "status")) for address in addresses)
    )


def leader_of(gid: int, replicas: Mapping[str, dict[str, Any] | None]) -> dict[str, Any]:
    """The status of the leader. Raises Failed if there is none."""
    leaders = [said for said in replicas.values() if said and said["role"] == "leader"]
    if not leaders:
        raise Failed(
            f"{named(gid)} has no leader that answers; `shardkv status` shows its replicas", UNREACHABLE
        )
    return max(leaders, key=lambda said: int(said["term"]))


# ---- admin transfer-leader: then the former leader can be stopped without a pause


TRANSFER_RETRY_SECONDS = 0.1


@click.command("transfer-leader")
@click.argument("gid", type=Number(0))
@click.argument("replica", type=Number(), required=False)
@controllers_option
@timeout_option
@output_of("former, leader, ok")
@handled
def transfer_leader(
    gid: int, replica: int | None, controllers: str | None, timeout: float, output: str
) -> None:
    """Make another replica the leader of group GID.

    GID 0 means the controllers. REPLICA is the number of the new leader. The default is the replica that is most up to date.
    The command returns when the new leader leads, so you can then stop the machine of the old one.

    \b
    Examples:
      shardkv admin transfer-leader 1
      shardkv admin transfer-leader 0 2
    """

    async def run(session: Session) -> tuple[dict[str, Any], dict[str, Any]]:
        deadline = asyncio.get_running_loop().time() + timeout
        former = leader_of(gid, await ask_replicas(session, gid, timeout))
        if replica == former["replica"]:
            return former, former
        await _ask_to_lead(session, gid, former["leader"], replica, timeout)
        voters = former["members"]["voters"].values()
        while asyncio.get_running_loop().time() < deadline:
            for one in await ask_each(session, gid, voters):
                if one and one["role"] == "leader" and one["term"] > former["term"]:
                    return former, one
            await asyncio.sleep(TRANSFER_RETRY_SECONDS)
        raise Failed(
            f"{named(gid)} has no new leader after {timeout:g} s: `shardkv status` shows whether its other replicas answer",
            UNREACHABLE,
        )

    former, now = with_session(controllers, run)
    if replica and now["replica"] != replica:
        raise Failed(f"replica {now['replica']} leads {named(gid)} now, not replica {replica}: try again")
    if output == "json":
        print_json({"ok": True, "former": former["leader"], "leader": now["leader"]})
    elif now is former:
        say(f"replica {replica} at {now['leader']} leads {named(gid)} already")
    else:
        say(f"replica {now['replica']} at {now['leader']} leads {named(gid)}, instead of {former['leader']}")


async def _ask_to_lead(session: Session, gid: int, leader: str, replica: int | None, timeout: float) -> None:
    try:
        answered = await session.dialer.call(
            leader, call_of(gid, "transfer"), str(replica or 0).encode(), timeout
        )
    except Unreachable as error:
        raise Failed(str(error), UNREACHABLE) from None
    code, body = parse(answered)
    if code is Code.NOT_LEADER:
        raise Failed(f"another replica has just become the leader of {named(gid)}: try again")
    if code is not Code.OK:
        raise Failed(f"{named(gid)} keeps its leader: {body.decode(errors='replace') or code.name}")


# ---- admin damage: what replicas have found, and whether it is repaired


@click.command()
@controllers_option
@timeout_option
@output_of(
    "a list of address, found, history, leader, now_ms, process, repaired, state_lost, suspect_disk (empty if no replica has found damage)"
)
@handled
def damage(controllers: str | None, timeout: float, output: str) -> None:
    """List the damaged files that replicas have found. The list includes repaired damage.

    A replica that finds damage stops serving and repairs itself from the other replicas. The exit status is 0
    even if there is damage. Replicas that do not answer are missing from the list.
    """

    async def run(session: Session) -> list[dict[str, Any]]:
        overview = await session.overview(timeout)
        found = []
        for name, replicas in [
            ("controller", overview.controllers),
            *((f"group {gid}", group) for gid, group in sorted(overview.groups.items())),
        ]:
            for address, said in replicas.items():
                if said and said.get("damage"):
                    found.append({"process": name, "address": address, **said["damage"]})
        return found

    found = with_session(controllers, run)
    if output == "json":
        print_json(found)
        return
    if not found:
        click.echo("no replica that answers has found damage")
        return
    for one in found:
        say(f"{one['process']}: {one['address']}")
        for position, item in enumerate(one["history"]):
            is_last = position == len(one["history"]) - 1
            state = repair_line(one) if is_last and one["state_lost"] else _repaired(item)
            # Lines, and no table: the cells are long, and a table breaks them in the middle of words.
            say(f"  {when(item['found_ms'])}  {item['file']}: {item['why']}")
            say(f"      {state}")
    for one in found:
        if one["suspect_disk"]:
            say(f"! {one['process']}: {one['address']}: replace the disk: it is the likely cause")


def _repaired(item: dict[str, Any]) -> str:
    if not item["repaired_ms"]:
        return "by a later repair"
    source = f" from replica {item['repaired_from']}" if item["repaired_from"] else ""
    return f"repaired{source} at {when(item['repaired_ms'])}"
