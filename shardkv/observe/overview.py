"""The overview of a cluster: what its processes say of themselves, what is wrong, and what moves."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import accumulate
from statistics import median
from typing import Any

from shardkv.observe.logins import LOGIN_ADVICE, describe_rejection, role_if_rejected, secret_mismatch
from shardkv.observe.notes import (
    Kind,
    Problem,
    damage_problems,
    go_on_without,
    how_to_return,
    is_refused,
    last_replica,
    map_problems,
    notes_of,
    old_users,
    without_leader,
)
from shardkv.shardctrler.balance_memory import HOUR_MS
from shardkv.shardctrler.balance_rules import CUT_BYTES
from shardkv.shardctrler.client import ControllerClient
from shardkv.shardctrler.shard_map import Config, Gid, Shard, ShardId
from shardkv.wire.bounded_json import parse_json
from shardkv.wire.calls import (
    BUCKETS,
    REJECTS_LOGIN,
    WITHOUT_SIZES,
    Code,
    Dialer,
    HandshakeFailed,
    Unreachable,
    parse,
)
from shardkv.wire.dialer import way_with

ACTS_SHOWN = 3  # the latest changes that the cluster made by itself
LAGGING_ENTRIES = 10_000  # a replica that is this far behind is a problem
CERTIFICATE_DAYS = 30  # a certificate that expires within this time is a problem
NO_USERS = (
    "does not know the users yet, so it refuses every client: it needs an answer of the controllers. Start them"
)
FREE_SPACE = "Free some space there"
CLOCK_APART_MS = 2000  # a wall clock that differs by this much from the others of its group is a problem

Statuses = dict[str, dict[str, Any] | None]
"""What replicas say of themselves, by their addresses. None: no answer."""


@dataclass
class Overview:
    """The latest configuration, and the status of each replica (None: no answer)."""

    config: Config
    controllers: Statuses = field(default_factory=dict)
    groups: dict[Gid, Statuses] = field(default_factory=dict)
    # Processes that have no status because they rejected the request, and their reasons, by address.
    rejections: dict[str, str] = field(default_factory=dict)

    def role(self, address: str, status: Mapping[str, Any] | None) -> str:
        """Like `role_of`, but distinguishes a process that rejects our login from a dead one."""
        return role_if_rejected(self.rejections[address]) if address in self.rejections else role_of(status)

    def login_problems(self, gid: Gid) -> dict[str, str]:
        """What is wrong with the logins of a group's replicas (0: the controllers), by address."""
        found = {}
        for address, status in (self.groups.get(gid, {}) if gid else self.controllers).items():
            if address in self.rejections:
                found[address] = describe_rejection(self.rejections[address])
            elif status and (mismatch := secret_mismatch(status, self.controllers.values())):
                found[address] = mismatch
        return found

    def leader(self, gid: Gid) -> dict[str, Any] | None:
        """The status of the group's leader. If two replicas claim to lead, the one with the higher term."""
        said = [status for status in self.groups.get(gid, {}).values() if status]
        leaders = [status for status in said if status["role"] == "leader"]
        return max(leaders, key=lambda status: status["term"], default=None)

    def members(self) -> dict[Gid, dict[int, str]]:
        """Replica numbers to addresses, by group (0: the controllers).

        Only has groups whose leader answers and knows every address, and whose members are not changing now.
        """
        leaders = {gid: self.leader(gid) for gid in self.groups}
        leaders[0] = next(
            (said for said in self.controllers.values() if said and said["role"] == "leader"), None
        )
        found = {}
        for gid, said in leaders.items():
            if said and not said["members"]["outgoing"]:
                members = {**said["members"]["voters"], **said["members"]["learners"]}
                if all(members.values()):
                    found[gid] = {int(node): address for node, address in members.items()}
        return found

    def settled(self) -> tuple[int, int]:
        """(number of shards that their owners serve under the latest configuration, number of all shards)."""
        return len(self.config.by_id) - len(self.unserved()), len(self.config.by_id)

    def unserved(self) -> list[Shard]:
        """The shards that their owners do not serve yet under the latest configuration."""
        return [shard for shard in self.config.by_id.values() if not self._is_served(shard)]

    def _is_served(self, shard: Shard) -> bool:
        leader = self.leader(shard.gid)
        row = leader and leader["shards"].get(str(shard.id))
        if not leader or not row or not leader.get("knows_users", True):
            return False  # without the users, a replica rejects every client
        is_current = row["epoch"] == shard.epoch and leader["config_num"] >= self.config.num
        return bool(row["state"] == "SERVING" and is_current and not row["waiting"])

    def is_moving(self) -> bool:
        """Whether any shard is on its way to another group."""
        leaders = [leader for gid in self.groups if (leader := self.leader(gid))]
        return any(row["state"] == "PULLING" for leader in leaders for row in leader["shards"].values())

    def replicas_know_users(self) -> bool:
        """Whether all replicas that answer know the users. Those that do not refuse every client."""
        said = [status for replicas in self.groups.values() for status in replicas.values() if status]
        return all(status.get("knows_users", True) for status in said)

    def as_json(self) -> dict[str, object]:
        """The output of `admin status -o json`."""
        serving, total = self.settled()
        return {
            "config_num": self.config.num,
            "shards": total,
            "serving": serving,
            "controllers": self.controllers,
            "groups": {str(gid): replicas for gid, replicas in sorted(self.groups.items())},
            "problems": problems(self),
            "notes": notes(self),
        }


def role_of(said: Mapping[str, Any] | None) -> str:
    """A replica's role for people, with its problem if there is one."""
    if said is None:
        return "no answer"
    if said.get("disks", {}).get("known_as"):
        return "REFUSED (disk)"
    if (said.get("damage") or {}).get("state_lost"):
        return f"{said['role']}, DAMAGED"
    if said.get("read_only"):
        return f"{said['role']}, READ-ONLY"
    if said.get("disk", "ok") != "ok":
        return f"{said['role']}, disk HANGS"
    space = space_of(said)
    return str(said["role"]) if space == "ENOUGH" else f"{said['role']}, disk space {space}"


def space_of(said: Mapping[str, Any]) -> str:
    """The disk space of a replica: ENOUGH, LOW or FULL. Older versions say `room`, and PLENTY for ENOUGH."""
    space = str(said.get("space") or said.get("room", "ENOUGH"))
    return "ENOUGH" if space == "PLENTY" else space


def cannot_commit(name: str, replicas: Mapping[str, Mapping[str, Any] | None]) -> str:
    """Why a leader can commit no entry, not even a delete. Empty if it can, or if there is no leader.

    Followers with a FULL disk accept no entries, but they still answer their leader. So the group keeps it, and serves reads.
    """
    leaders = [status for status in replicas.values() if status and status["role"] == "leader"]
    leader = max(leaders, key=lambda status: int(status["term"]), default=None)
    followers = [status for status in replicas.values() if status and status is not leader]
    full = {str(status["replica"]) for status in followers if space_of(status) == "FULL"}
    if leader is None or not full:
        return ""
    said = {str(status["replica"]): status for status in replicas.values() if status}
    for voters in (leader["members"]["voters"], leader["members"]["outgoing"]):
        unable = {node: address for node, address in voters.items() if node in full or node not in said}
        if full & unable.keys() and 2 * len(unable) >= len(voters):
            why = [
                f"{address or f'replica {node}'} {_disk_space(said[node]) if node in said else 'does not answer'}"
                for node, address in unable.items()
            ]
            return f"{name} accepts no writes, not even deletes: {'; '.join(why)}"
    return ""


def _disk_space(status: Mapping[str, Any]) -> str:
    return f"has {status.get('free_bytes', 0) / 1e6:,.0f} MB left on its disk ({space_of(status)})"


def moves(overview: Overview) -> list[str]:
    """One line for each running hand-over: from which group, to which group, and how far."""
    found = []
    for gid in sorted(overview.groups):
        for shard, row in ((overview.leader(gid) or {}).get("shards") or {}).items():
            if row["state"] == "PULLING":
                source = f" from group {row['peer']}" if row.get("peer") else ""
                given = ((overview.leader(row.get("peer", 0)) or {}).get("shards") or {}).get(shard, {})
                found.append(f"shard {shard} is moving to group {gid}{source}: {_progress(row, given)}")
            elif row["state"] == "FROZEN":
                found.append(
                    f"group {gid} keeps its copy of shard {shard} until group {row.get('peer')} serves the shard"
                )
    return found


# Describes each phase of a migration, by the name that a replica's status has under "copying".
PHASES = {
    "begun": "starting",
    "exactly-once records": "copying client sessions",
    "data": "copying keys",
    "changes since": "catching up on recent writes",
}


def _progress(row: Mapping[str, Any], given: Mapping[str, Any]) -> str:
    """`given`: the shard at the group that has it. The taker's `left_bytes` lack what is not in tables there yet."""
    copied, told = row.get("copied_bytes", 0), str(row.get("copying", "begun"))
    left = max(row.get("left_bytes", 0), given.get("bytes", 0) - copied if told == "data" else 0)
    told = PHASES.get(told, told)
    if not copied:
        return told
    told += f", {100 * copied // (copied + left)} % copied"
    seconds = row.get("copied_seconds", 0.0) * left / copied
    return f"{told}, about {seconds:,.0f} s left" if seconds else told


@dataclass(frozen=True, slots=True)
class HeldUp:
    """A shard that cannot move, because its new group does not answer."""

    shard: ShardId
    giver: Gid
    taker: Gid
    is_served: bool  # the giver has not closed it, and still serves it
    has_left: bool = False  # the giver is not in the map any more
    rejects_login: bool = False  # the target is running, but its secret or certificate is wrong

    def __str__(self) -> str:
        if self.rejects_login:
            server = f"group {self.giver}" if self.is_served else "no group"
            return (
                f"shard {self.shard} cannot move to group {self.taker}, which rejects the login; "
                f"{server} serves it meanwhile. {LOGIN_ADVICE}"
            )
        told = f"shard {self.shard} cannot move to group {self.taker}, which has no leader that answers: "
        if self.is_served and self.has_left:
            return (
                f"{told}group {self.giver} has left, and serves it meanwhile. Start group {self.taker}, or let group "
                f"{self.giver} join again (`shardkv admin join`), and undo the move: `shardkv admin move {self.shard} {self.giver}`"
            )
        if self.is_served:
            return (
                f"{told}group {self.giver} serves it meanwhile. Start group {self.taker}, or undo the move: "
                f"`shardkv admin move {self.shard} {self.giver}`"
            )
        return f"{told}group {self.giver} has closed it, so no group serves it. Start group {self.taker}, which may have all of its data"


def held_up(overview: Overview) -> dict[ShardId, HeldUp]:
    """The shards that cannot move, because their new group does not answer. `str` of each says what to do."""
    found = {}
    for gid in sorted(overview.groups):
        for shard, row in ((overview.leader(gid) or {}).get("shards") or {}).items():
            taker = row.get("peer")
            if row["state"] not in ("LENDING", "FROZEN") or taker not in overview.groups:
                continue
            if overview.leader(taker) is None:
                has_left = gid not in overview.config.groups
                found[int(shard)] = HeldUp(
                    int(shard),
                    gid,
                    taker,
                    row["state"] == "LENDING",
                    has_left,
                    bool(overview.login_problems(taker)),
                )
    return found


def what_waits(overview: Overview) -> list[str]:
    """One line for each reason why shards are not yet served by the groups in the newest configuration."""
    found = [
        f"group {gid}: {address} {problem}. {LOGIN_ADVICE}"
        for gid in sorted(overview.groups)
        for address, problem in list(overview.login_problems(gid).items())[:1]
    ]
    found += [str(each) for each in held_up(overview).values()]
    found += [
        f"group {gid} has no leader that answers"
        for gid in sorted({shard.gid for shard in overview.config.by_id.values()} & overview.groups.keys())
        if overview.leader(gid) is None and not overview.login_problems(gid)
    ]
    found += [
        f"group {gid}: {address} {NO_USERS}"
        for gid, replicas in sorted(overview.groups.items())
        for address, status in replicas.items()
        if status and status["role"] == "leader" and not status.get("knows_users", True)
    ]
    return found + _stuck(overview)


def without_writes(overview: Overview) -> dict[Gid, str]:
    """The groups that have a leader but accept no writes, and why."""
    found = {gid: cannot_commit(f"group {gid}", replicas) for gid, replicas in sorted(overview.groups.items())}
    return {gid: why for gid, why in found.items() if why}


def problems(overview: Overview) -> list[Problem]:
    """One line for each problem that needs an operator. Empty if all is well."""
    lost_map = map_problems(overview.controllers)
    found = lost_map if lost_map and not overview.config.groups else lost_map + _nobody_serves(overview)
    found += [Problem(Kind.CANNOT_MOVE, str(each)) for each in held_up(overview).values()] + _exposed(overview)
    for gid, name, replicas in _by_name(overview):
        said = {address: status for address, status in replicas.items() if status}
        logins = overview.login_problems(gid)
        if not logins and not any(status["role"] == "leader" for status in said.values()):
            found.append(without_leader(name, gid, replicas))
        if stopped := cannot_commit(name, replicas):
            found.append(Problem(Kind.NO_WRITES, f"{stopped}. {FREE_SPACE}"))
        elif any(status.get("read_only") for status in said.values()):
            text = f"is READ-ONLY except for deletes: the disks of a majority are nearly full. {FREE_SPACE}"
            found.append(Problem(Kind.READ_ONLY, f"{name} {text}"))
        found += last_replica(name, gid, said.values()) + _wrong_clocks(name, said)
        newest = max((status["commit_index"] for status in said.values()), default=0)
        has_leader = any(status["role"] == "leader" for status in said.values())
        for address in replicas:
            if address in logins:
                own = [Problem(Kind.LOGIN, f" {logins[address]}. {LOGIN_ADVICE}")]
            elif address in said:
                own = _of_replica(said[address], newest, has_leader)
                own += old_users(said[address], overview.controllers.values())
            else:
                how = how_to_return(address, said.values())
                own = [Problem(Kind.SILENT, f" does not answer: {how}")]
            found += [each.at(f"{name}: {address}") for each in own]
    for gid in sorted(overview.groups):
        found += _wrong_incarnation(overview, gid)
        found += _undecided(overview, gid)
    return found + restoring(overview) + _stuck(overview)


def _of_replica(status: Mapping[str, Any], newest: int, has_leader: bool) -> list[Problem]:
    """The problems of one replica that answers. `newest`: the last committed entry that any of its group knows."""
    found = []
    if space_of(status) != "ENOUGH":
        found.append(Problem(Kind.SPACE, f" {_disk_space(status)}. {FREE_SPACE}"))
    if not status.get("knows_users", True):
        found.append(Problem(Kind.NO_USERS, f" {NO_USERS}"))
    if status.get("disk", "ok") != "ok":
        text = f": {status['disk']}, so another replica leads. Replace the disk if this lasts"
        found.append(Problem(Kind.DISK_HANGS, text))
    found += [Problem(Kind.CONNECTIONS, f" {why}") for why in _of_connections(status)]
    found += [Problem(Kind.CERTIFICATE, f" {why}: renew its TLS files") for why in _of_certificates(status)]
    found += [each.at(" ") for each in _of_disks(status, has_leader)]
    found += [each.at(": ") for each in damage_problems(status)]
    if (behind := newest - status["applied_index"]) > LAGGING_ENTRIES:
        text = (
            f" is {behind:,} entries behind. It catches up by itself; "
            "if the number grows, its disk or network is too slow: move it to another machine"
        )
        found.append(Problem(Kind.BEHIND, text))
    return found


def _exposed(overview: Overview) -> list[Problem]:
    """One line each for processes that other machines can reach without TLS, or without access control.

    A third line is for processes with a guessable secret.
    """
    lacking: dict[str, list[str]] = {}
    for _, _, replicas in _by_name(overview):
        for address, status in replicas.items():
            for what in (status or {}).get("lacks", ()):
                lacking.setdefault(what, []).append(address)
    cures = {
        "TLS": Problem(
            Kind.NO_TLS,
            "is open to other machines WITHOUT TLS, so anyone on the network path can read and change the data: "
            "create certificates (`shardkv certs`), and start every process with --tls-cert, --tls-key and --tls-ca",
        ),
        "access control": Problem(
            Kind.NO_ACCESS_CONTROL,
            "is open to other machines without access control: create an admin (`shardkv admin user add "
            "NAME --role admin`), and run `shardkv admin access enable`",
        ),
        "strong secret": Problem(
            Kind.GUESSABLE_SECRET,
            "accepts a secret that is easy to guess, and whoever guesses it has the rights of an admin: "
            "replace it with `shardkv admin access renew-secret`",
        ),
    }
    return [
        cures[what].at(f"{where[0]}{f' (and {len(where) - 1} more)' if len(where) > 1 else ''} ")
        for what, where in sorted(lacking.items())
        if what in cures
    ]


def restoring(overview: Overview) -> list[Problem]:
    """A line if a restore has closed shards to clients. The restore may be running or interrupted."""
    rows = [row for gid in overview.groups for row in (overview.leader(gid) or {}).get("shards", {}).values()]
    closed = sum(row["state"] == "RESTORING" for row in rows)
    text = (
        f"{closed} of {len(overview.config.by_id)} shards are closed to clients until a restore ends. If it was "
        "interrupted, repeat `shardkv restore`, or open the shards with `shardkv admin abort-restore`"
    )
    return [Problem(Kind.RESTORING, text)] if closed else []


def _undecided(overview: Overview, gid: Gid) -> list[Problem]:
    """A line if there are transactions that hold keys of a group and cannot be decided."""
    told = (overview.leader(gid) or {}).get("undecided")
    if not told:
        return []
    held = f"key {told['key']!r} of shard {told['shard']} for {told['seconds']:.0f} s: {told['why']}"
    what = "an undecided transaction has held"
    if told["count"] > 1:
        what = f"{told['count']} undecided transactions hold keys. The oldest one has held"
    return [
        Problem(Kind.UNDECIDED, f"group {gid}: {what} {held}. It is decided when all groups answer: start them")
    ]


def _stuck(overview: Overview) -> list[Problem]:
    """A line for each hand-over that has made no progress for a while."""
    return [
        Problem(
            Kind.STUCK,
            f"shard {shard} is stuck at group {gid} ({row['state'].lower()}) "
            f"for {row['stuck_seconds']:.0f} s: {row['why']}. {_way_out(overview, int(shard), gid, row)}",
        )
        for gid in sorted(overview.groups)
        for shard, row in ((overview.leader(gid) or {}).get("shards") or {}).items()
        if row.get("stuck_seconds")
    ]


def _way_out(overview: Overview, shard: ShardId, gid: Gid, row: Mapping[str, Any]) -> str:
    """What helps a hand-over that is stuck."""
    peer, why = row.get("peer", 0), row["why"]
    if REJECTS_LOGIN in why or any(overview.login_problems(each) for each in (gid, peer) if each):
        return LOGIN_ADVICE
    giver = peer if row["state"] == "PULLING" else gid
    has_left = giver != gid and giver not in overview.config.groups
    if giver != gid and ("is another group now" in why or (has_left and "does not answer" in why)):
        return f"Start group {giver} on its old disks. If they are gone, {go_on_without(giver)}"
    helps = f"Give group {gid} space" if "have no space" in why else f"Start group {peer}, or give it space"
    if has_left:  # and runs: nobody should take its data for lost
        return f"{helps}. Group {giver} has left, but keeps the shard until then: do not stop it"
    return f"{helps}. Or undo the move: `shardkv admin move {shard} {giver}`"


def notes(overview: Overview) -> list[str]:
    """One line for each recent event that needs no action."""
    return [f"auto: {line}" for line in automatic(overview)] + [
        f"{name}: {address}: {line}"
        for _, name, replicas in _by_name(overview)
        for address, status in replicas.items()
        if status
        for line in notes_of(status)
    ]


def _size_of(overview: Overview, shard: ShardId) -> int:
    known = overview.config.by_id.get(shard)
    leader = overview.leader(known.gid) if known is not None else None
    return int(((leader or {}).get("shards") or {}).get(str(shard), {}).get("bytes", 0))


def automatic(overview: Overview) -> list[str]:
    """Lines about automatic changes of the map within the last hour, and about load that they cannot spread."""
    leads = next((said for said in overview.controllers.values() if said and said["role"] == "leader"), None)
    if leads is None or "auto" not in leads:
        return []
    auto = leads["auto"]
    found = [
        f"shard {shard} is pinned and has {size >> 20:,} MiB, so the cluster does not split it. `shardkv admin unpin {shard}` lets it"
        for shard in auto.get("pinned", ())
        if (size := _size_of(overview, shard)) >= CUT_BYTES
    ]
    found += [
        f"configuration {done['num']}: {done['kind']} of shard {done['shard']}: {done['reason']}"
        for done in auto["done"][-ACTS_SHOWN:]
        if done["at_ms"] + HOUR_MS > leads["wall_ms"]
    ]
    if auto["would"]:
        found.append(f"dry run: would {auto['would']} (`shardkv admin auto on` allows such changes)")
    return found + auto["notes"]


def _by_name(overview: Overview) -> list[tuple[Gid, str, dict[str, dict[str, Any] | None]]]:
    groups = ((gid, f"group {gid}", group) for gid, group in sorted(overview.groups.items()))
    return [(0, "the controller", overview.controllers), *groups]


def _nobody_serves(overview: Overview) -> list[Problem]:
    """A line if shards have no group: after the last one has left, or before the first one joins."""
    shards = overview.config.by_id
    unassigned = sum(not shard.gid for shard in shards.values())
    if not unassigned:
        return []
    holders = sorted({shard.holder for shard in shards.values() if shard.holder and not shard.gid})
    where = f"; group {', '.join(map(str, holders))} still has their data" if holders else ""
    text = f"{unassigned} of {len(shards)} shards have no group, so they are not served{where}"
    return [Problem(Kind.NO_GROUP, f"{text}. Add a group: `shardkv admin join`")]


def _wrong_clocks(name: str, said: Mapping[str, Mapping[str, Any]]) -> list[Problem]:
    """A line for each replica whose wall clock differs from most clocks of its group."""
    ahead_ms = {address: status.get("wall_ahead_ms", 0) for address, status in said.items()}
    usual_ms = median(ahead_ms.values()) if ahead_ms else 0
    return [
        Problem(
            Kind.CLOCK,
            f"{name}: the wall clock of {address} is {abs(ahead - usual_ms) / 1000:,.0f} s "
            f"{'ahead of' if ahead > usual_ms else 'behind'} those of the others: set it right",
        )
        for address, ahead in ahead_ms.items()
        if abs(ahead - usual_ms) > CLOCK_APART_MS
    ]


def _wrong_incarnation(overview: Overview, gid: Gid) -> list[Problem]:
    """A line if a group's replicas have another incarnation than the group in the map, so that it serves nothing."""
    claimed = overview.config.claims.get(gid, 0)
    said = [status for status in overview.groups[gid].values() if status]
    if any(is_refused(status) for status in said):
        return []  # by a replica with its old disk, and so the data may be there: the other lines say how to go on
    for status in said:
        held = status.get("incarnation")
        if claimed and held and held != f"{claimed:016x}":
            text = (
                f"group {gid}: its replicas have incarnation {held}, but the map has {claimed:016x}: their disks were "
                f"lost, so the group serves nothing. Start it on its old disks. If they are gone, {go_on_without(gid)}"
            )
            return [Problem(Kind.LOST_GROUP, text)]
    return []


def _of_connections(status: Mapping[str, Any]) -> list[str]:
    """Lines about a replica that cannot accept more connections."""
    said = status.get("connections") or {}
    found = []
    if said.get("accepting_pauses"):
        found.append(
            "accepts no connections now, because it has no free file descriptor: raise its limit of open files"
        )
    for kind, most in zip(("strangers", "known"), said.get("places", ()), strict=False):
        if said[kind] >= most:
            found.append(
                f"has reached its limit of connections ({kind}: {most}), and closes idle ones: raise its limit of open files"
            )
    return found


def _of_certificates(status: Mapping[str, Any]) -> list[str]:
    """Lines about a certificate that expires soon, and about unusable TLS files."""
    said = status.get("certificates") or {}
    found = (
        [f"cannot use its new TLS files, so the old ones stay in use: {said['problem']}"]
        if said.get("problem")
        else []
    )
    for name, key, most in (
        ("TLS certificate or its CA", "expires_at", CERTIFICATE_DAYS),
        ("revocation list", "revocations_until", 1),
    ):
        if said.get(key):
            left = (said[key] - status.get("wall_ms", 0) / 1000) / 86_400
            if left <= 0:
                found.append(f"has a {name} that has EXPIRED on {_day(said[key])}")
            elif left < most:
                found.append(f"has a {name} that expires in {left:.0f} days, on {_day(said[key])}")
    return found


def _day(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d")


def _add_again(gid: Gid, replica: int | str) -> str:
    return (
        "Stop it, move its directory away, start it with --join, and add it: "
        f"`shardkv admin member add {gid} {replica}=HOST:PORT`"
    )


def _of_disks(status: Mapping[str, Any], has_leader: bool) -> list[Problem]:
    """Lines about a replica whose disk is not the one that the group knows."""
    disk, gid, replica = status.get("disks", {}), status.get("gid", 0), status.get("replica", 0)
    found = []
    if disk.get("is_given_up"):
        text = f"takes no part: `shardkv recover` has given it up. {_add_again(gid, replica)}"
        found.append(Problem(Kind.GIVEN_UP, text))
    elif disk.get("known_as") and not has_leader:
        text = (
            f"has lost its disk, and its group has no leader that could accept disk {disk['incarnation']}: start the group's other "
            "replicas first"
        )
        found.append(Problem(Kind.DISK_LOST, text))
    elif disk.get("known_as"):
        text = (
            f"takes no part: its disk is {disk['incarnation']}, but the group knows replica {replica} with disk "
            f"{disk['known_as']}. Start it on that disk's directory, or let the group accept the new one: "
            f"`shardkv admin member replace {gid} {replica} {replica}=HOST:PORT`"
        )
        found.append(Problem(Kind.OTHER_DISK, text))
    for node, incarnation in disk.get("refuses", {}).items():
        told = f"drops messages from replica {node}: "
        if int(node) in disk.get("given_up", ()):
            text = f"{told}`shardkv recover` has given it up. {_add_again(gid, node)}"
            found.append(Problem(Kind.GIVEN_UP, text))
        else:
            text = (
                f"{told}they come from disk {incarnation}, but the group knows another disk. Start that replica on its old "
                f"directory, or accept the new disk: `shardkv admin member replace {gid} {node} {node}=HOST:PORT`"
            )
            found.append(Problem(Kind.OTHER_DISK, text))
    return found


# ---- statuses
#
# Asks every process of a cluster for its status, and combines the answers.


STATUS_SECONDS = 1.0  # for a process's answer, if another process waits for the overview
PATIENCE_SECONDS = 4.0  # … and if a person does: who is far away or busy is not dead
FIRST_WAYS = 4  # there and back, until the first call is answered
RETRY_SECONDS = 0.05
LOOK_SECONDS = 0.1, 1.0  # between two overviews while somebody waits: each takes time from clients
LOOK_SHARE = 0.1  # of the time that has passed: a wait lasts at most so much longer


async def _answer(dialer: Dialer, address: str, method: str, seconds: float, payload: bytes) -> bytes:
    """Raises Unreachable."""
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    try:
        return await dialer.call(address, method, payload, seconds)
    except Unreachable as error:
        left, ways = until - loop.time(), FIRST_WAYS * way_with(dialer)(address)
        # It is not silent but far away; or busy, and was taken for dead: the next attempt is more patient.
        if (more := ways if ways >= seconds else left if error.has_left else 0.0) < RETRY_SECONDS:
            raise
        return await dialer.call(address, method, payload, more)


async def ask_status(
    dialer: Dialer,
    address: str,
    method: str,
    seconds: float = PATIENCE_SECONDS,
    payload: bytes = b"",
    rejections: dict[str, str] | None = None,
) -> dict[str, Any] | None:
    """The status of a process. None if it rejects the request, or does not reply within `seconds` plus the RTT.

    If the process is running but rejects the request, the reason is stored in `rejections[address]`.
    """
    rejections = {} if rejections is None else rejections
    loop = asyncio.get_running_loop()
    until = loop.time() + seconds
    try:
        said = await _answer(dialer, address, method, seconds, payload)
        code, body = parse(said)
        while code is Code.RETRY and (left := until - loop.time() - RETRY_SECONDS) > 0:
            # It has just started, and does not know the users yet: that is not silence.
            rejections[address] = body.decode(errors="replace")
            await asyncio.sleep(RETRY_SECONDS)
            code, body = parse(await dialer.call(address, method, payload, left))
            rejections.pop(address, None)
        if code is not Code.OK:
            if code in (Code.DENIED, Code.RETRY):
                rejections[address] = body.decode(errors="replace")
            return None
        status: dict[str, Any] = parse_json(body)
    except HandshakeFailed as error:
        rejections[address] = str(error).removeprefix(f"{address}: ")
        return None
    except (Unreachable, ValueError):
        return None
    if not isinstance(status, dict):
        return None
    if "wall_ms" in status:
        # Relative to our own monotonic clock, which has no epoch: `look` subtracts what most clocks show.
        status["wall_ahead_ms"] = status["wall_ms"] - asyncio.get_running_loop().time() * 1000
    return status


async def look(
    controller: ControllerClient,
    dialer: Dialer,
    controllers: Sequence[str],
    timeout: float,
    seconds: float = STATUS_SECONDS,
    measures: bool = True,
) -> Overview:
    """Ask every process for its status. Raises ControllerUnavailable within `timeout`. `seconds`: see `ask_status`.

    Without `measures`, the groups do not measure how large their shards are. Who asks again and again does not need that.
    """
    overview = Overview(await controller.query(None, timeout))
    asked = [(None, address) for address in controllers]
    asked += [(group.gid, address) for group in overview.config.groups.values() for address in group.addresses]  # type: ignore[misc]
    answers = await asyncio.gather(
        *(
            ask_status(
                dialer, address, "kv.status", seconds, b"" if measures else WITHOUT_SIZES, overview.rejections
            )
            if gid
            else ask_status(dialer, address, "ctl.status", seconds, rejections=overview.rejections)
            for gid, address in asked
        )
    )
    for (gid, address), status in zip(asked, answers, strict=True):
        if gid is None:
            overview.controllers[address] = status
        else:
            overview.groups.setdefault(gid, {})[address] = status
    await _ask_other_controllers(overview.controllers, dialer, seconds, overview.rejections)
    _compare_clocks(
        [*overview.controllers.values(), *(s for group in overview.groups.values() for s in group.values())]
    )
    return overview


async def controllers_say(
    dialer: Dialer,
    controllers: Sequence[str],
    rejections: dict[str, str] | None = None,
    seconds: float = PATIENCE_SECONDS,
) -> Statuses:
    """The controllers' statuses, also of those that only others of them know. `rejections`: see `ask_status`."""
    answers = await asyncio.gather(
        *(ask_status(dialer, address, "ctl.status", seconds, rejections=rejections) for address in controllers)
    )
    known = dict(zip(controllers, answers, strict=True))
    await _ask_other_controllers(known, dialer, seconds, rejections)
    return known


async def without_map(
    dialer: Dialer, controllers: Sequence[str], timeout: float = PATIENCE_SECONDS
) -> Problem | None:
    """Why no controller tells the map, by what they say of themselves. None if all are silent, or if one leads by now."""
    overview = Overview(Config())
    seconds = min(timeout, PATIENCE_SECONDS)
    known = overview.controllers = await controllers_say(dialer, controllers, overview.rejections, seconds)
    for address, problem in overview.login_problems(0).items():
        return Problem(Kind.LOGIN, f"the controller: {address} {problem}. {LOGIN_ADVICE}")
    said = [status for status in known.values() if status]
    if not said or any(status["role"] == "leader" for status in said):
        return None
    return without_leader("the controller", 0, known)


def _compare_clocks(statuses: Iterable[dict[str, Any] | None]) -> None:
    """Let `wall_ahead_ms` say how far each wall clock is ahead of most others in the cluster."""
    said = [status for status in statuses if status and "wall_ahead_ms" in status]
    usual_ms = median(status["wall_ahead_ms"] for status in said) if said else 0
    for status in said:
        status["wall_ahead_ms"] -= usual_ms


async def _ask_other_controllers(
    known: Statuses, dialer: Dialer, seconds: float, rejections: dict[str, str] | None
) -> None:
    """Add the controllers that only the leader or another controller knows. The caller may have only one address."""
    said = [status for status in known.values() if status]
    numbers = {str(status["replica"]) for status in said}  # a controller may be known under two names
    others = {
        address: None
        for status in said
        for members in status["members"].values()
        for number, address in members.items()
        if address and number not in numbers and address not in known
    }
    answers = await asyncio.gather(
        *(ask_status(dialer, address, "ctl.status", seconds, rejections=rejections) for address in others)
    )
    known.update(zip(others, answers, strict=True))


async def wait_settled(
    observe: Callable[[], Awaitable[Overview]],
    timeout: float,
    progress: Callable[[int, int], None],
    all_replicas: bool = False,
) -> bool:
    """Wait until every shard is served under the latest configuration. Returns whether that happened in time.

    `all_replicas`: also wait until each replica that answers lets clients in, followers too.
    """
    loop = asyncio.get_running_loop()
    began = loop.time()
    while True:
        overview = await observe()
        serving, total = overview.settled()
        progress(serving, total)
        if serving == total and (not all_replicas or overview.replicas_know_users()):
            return True
        if not overview.config.groups:
            return False  # there is no group, and waiting does not change that
        waited = loop.time() - began
        if waited >= timeout:
            return False
        await asyncio.sleep(min(max(LOOK_SECONDS[0], waited * LOOK_SHARE), LOOK_SECONDS[1], timeout - waited))


# ---- load
#
# Computes the load of each group for `top` and the web page: reads and writes per second, latencies, keys and bytes.
#
# The counters of a process begin at its start, so a rate is the difference between two overviews. A process that has
# restarted in between, or that is new, has no rates until the next overview.


KINDS = ("reads", "writes")

Counts = Counter[tuple[str, int]]  # by "reads" or "writes", and the bucket; −1: operations


@dataclass(frozen=True, slots=True)
class Load:
    """The load of one group, or of the whole cluster. None: not known yet, or a latency without any calls."""

    shards: int = 0
    keys: int = 0
    size: int = 0  # bytes of keys and values
    reads: float | None = None  # per second
    writes: float | None = None
    read_ms: float | None = None  # the 99th percentile of calls, each with one or more operations
    write_ms: float | None = None
    partial: bool = False  # some shards are still being read: there are at least so many keys and bytes
    locks: int = 0  # that are held, with registrations and slots of semaphores


def percentile(counts: Sequence[int], share: float) -> float | None:
    """The seconds within which `share` of the calls were answered. `counts`: by bucket, and above the last one."""
    total = sum(counts)
    if not total:
        return None
    bucket = bisect_left(list(accumulate(counts)), total * share)
    if bucket >= len(BUCKETS):
        return BUCKETS[-1]
    below = sum(counts[:bucket])
    low = BUCKETS[bucket - 1] if bucket else 0.0
    return low + (BUCKETS[bucket] - low) * (total * share - below) / counts[bucket]


class Loads:
    """Compares each overview with the previous one."""

    def __init__(self) -> None:
        self._before: dict[str, Counts] = {}  # by address
        self._at = 0.0

    def look(self, overview: Overview, now: float) -> dict[Gid, Load]:
        """The loads by group; 0 is the whole cluster. `now`: a monotonic clock, in seconds."""
        seconds, self._at = max(now - self._at, 1e-3), now
        before, self._before = self._before, {}
        found: dict[Gid, Load] = {}
        whole, everything = Counts(), list[Mapping[str, Any]]()
        for gid, replicas in overview.groups.items():
            done = Counts()
            for address, said in replicas.items():
                if said is None:
                    continue
                self._before[address] = counted = _count(said)
                last = before.get(address, Counts())
                both = last.keys() & counted.keys()
                if all(counted[key] >= last[key] for key in both):
                    done.update({key: counted[key] - last[key] for key in both})
            whole.update(done)
            leader = overview.leader(gid) or {}
            shards = [row for row in leader.get("shards", {}).values() if row["state"] != "PULLING"]
            found[gid] = _load(shards, done, seconds, leader.get("locks", 0))
            everything += shards
        locks = sum(load.locks for load in found.values())
        return found | {0: _load(everything, whole, seconds, locks)}


def _count(said: Mapping[str, Any]) -> Counts:
    """The counts of one replica. Every replica counts the writes that it applies, so only the leader's are used."""
    counts = Counts()
    for kind in KINDS:
        if kind == "reads" or said["role"] == "leader":
            counts[kind, -1] = sum(row.get(kind, 0) for row in said.get("shards", {}).values())
        for bucket, count in enumerate(said.get("latency", {}).get(kind, ())):
            counts[kind, bucket] = count
    return counts


def _load(rows: Sequence[Mapping[str, Any]], done: Counts, seconds: float, locks: int) -> Load:
    reads, writes = (done[kind, -1] / seconds if (kind, -1) in done else None for kind in KINDS)
    late = [percentile([done[kind, bucket] for bucket in range(len(BUCKETS) + 1)], 0.99) for kind in KINDS]
    read_ms, write_ms = (None if each is None else each * 1000 for each in late)
    return Load(
        len(rows),
        sum(row.get("keys", 0) for row in rows),
        sum(row.get("bytes", 0) for row in rows),
        reads,
        writes,
        read_ms,
        write_ms,
        any(is_partial(row) for row in rows),
        locks,
    )


def is_partial(row: Mapping[str, Any]) -> bool:
    """Whether a leader does not know yet how large a shard is that it serves, but only how large it is at least."""
    return row["state"] == "SERVING" and (bool(row.get("partial")) or "bytes" not in row)
