"""Lines for people about disks, states and majorities: problems that need action, and notes that do not.

Each problem says what to do, in the order in which it loses the least.

A *problem* is shown until it is solved. A *note* reports something that is over, and is shown for a day.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from datetime import datetime
from enum import StrEnum, auto
from typing import Any, Self

TOLD_MS = 24 * 60 * 60 * 1000
LATE_SECONDS = 10
SHORT_WINDOW_SECONDS = 60
USERS_DELAY_SECONDS = 2.0  # A change of the users normally reaches every replica within milliseconds.


class Kind(StrEnum):
    """The kinds of problems. `tests/cli/test_advice.py` brings each about, and follows what its line says."""

    BEHIND = auto()
    CANNOT_MOVE = auto()
    CERTIFICATE = auto()
    CLOCK = auto()
    CONNECTIONS = auto()
    DAMAGED = auto()
    DISK_HANGS = auto()
    DISK_LOST = auto()
    GIVEN_UP = auto()
    GUESSABLE_SECRET = auto()
    LOGIN = auto()
    LOST_GROUP = auto()
    LOST_MAP = auto()
    MAP_IN_DOUBT = auto()
    NO_ACCESS_CONTROL = auto()
    NO_GROUP = auto()
    NO_LEADER = auto()
    NO_MAJORITY = auto()
    NO_TLS = auto()
    NO_USERS = auto()
    NO_WRITES = auto()
    OLD_USERS = auto()
    ONE_REPLICA = auto()
    OTHER_DISK = auto()
    OTHER_MAP = auto()
    READ_ONLY = auto()
    RESTORING = auto()
    SILENT = auto()
    SILENT_GROUP = auto()
    SPACE = auto()
    STUCK = auto()
    SUSPECT_DISK = auto()
    UNDECIDED = auto()


class Problem(str):
    """A line that says what is wrong, and what helps."""

    kind: Kind

    def __new__(cls, kind: Kind, text: str) -> Self:
        made = super().__new__(cls, text)
        made.kind = kind
        return made

    def at(self, place: str) -> Problem:
        """The same line behind the name of the process that has the problem."""
        return Problem(self.kind, f"{place}{self}")


def old_users(status: Mapping[str, Any], controllers: Iterable[Mapping[str, Any] | None]) -> list[Problem]:
    """A warning if a replica has missed a change of the users. Replicas before 0.4 cannot be checked."""
    own = status.get("users_version")
    leaders = [each for each in controllers if each and each["role"] == "leader" and "users_version" in each]
    leader = max(leaders, key=lambda each: each["term"], default=None)
    if own is None or leader is None or own >= leader["users_version"]:
        return []
    if leader["users_age_seconds"] < USERS_DELAY_SECONDS:
        return []
    where = ", ".join(leader["members"]["voters"].values())
    text = (
        f" has an out-of-date copy of the users (version {own}, not {leader['users_version']}), so it may accept "
        f"removed users and reject new ones. Make sure that it can reach the controllers at {where}, and read its log"
    )
    return [Problem(Kind.OLD_USERS, text)]


def damage_problems(status: Mapping[str, Any]) -> list[Problem]:
    """Lines about damage in a replica's state that is not repaired, and about a suspect disk."""
    damage = status.get("damage")
    if not damage:
        return []
    found = []
    if damage["state_lost"]:
        found.append(Problem(Kind.DAMAGED, f"{_found(damage)}; {repair_line(damage)}"))
    if damage["suspect_disk"]:
        text = "damage keeps recurring, probably because of the disk: replace the disk"
        found.append(Problem(Kind.SUSPECT_DISK, text))
    return found


def go_on_without(gid: int) -> str:
    """The last resort for a group whose disks are all lost."""
    return f"`shardkv admin leave {gid} --data-is-lost` shows which keys are lost, and how the cluster goes on without them"


def without_leader(name: str, gid: int, replicas: Mapping[str, Mapping[str, Any] | None]) -> Problem:
    """The line for a group without a leader that answers. If a majority may be lost, it says how to save the rest."""
    said = {address: status for address, status in replicas.items() if status}
    sound = {address: status for address, status in said.items() if not is_refused(status)}
    newest = max(sound.values(), key=_newest, default=None)
    voters = dict(newest.get("members", {}).get("voters", {})) if newest else {}
    present = {str(status.get("replica")) for status in sound.values()}
    lost = [address or f"replica {node}" for node, address in voters.items() if node not in present]
    if newest is None or not lost or 2 * len(lost) < len(voters):
        if sound:
            text = "wait some seconds for an election, and read the replicas' logs if it fails"
            return Problem(Kind.NO_LEADER, f"{name} has no leader that answers: {text}")
        start = (
            f"{name} has no leader that answers: start its replicas ({', '.join(replicas) or 'none is known'})"
        )
        if gid:
            start += f". If all of their disks are lost, {go_on_without(gid)}"
        return Problem(Kind.SILENT_GROUP, start)
    keeper = next(address for address, status in sound.items() if status is newest)
    return Problem(
        Kind.NO_MAJORITY,
        f"{name} has no leader that answers, because it has no majority: {', '.join(lost)} "
        f"{'is' if len(lost) == 1 else 'are'} down or without the old disk. Start {'it' if len(lost) == 1 else 'them'} on the old "
        f"data. Only if that is lost for good, stop the replica at {keeper}, which has the newest log, run "
        f"`shardkv recover DATA --writes-may-be-lost --address {keeper}` on its directory, and start it again",
    )


def last_replica(name: str, gid: int, said: Collection[Mapping[str, Any]]) -> list[Problem]:
    """A warning if `shardkv recover` has left the group with one voter."""
    leaders = [status for status in said if status["role"] == "leader"]
    leader = max(leaders, key=lambda status: int(status["term"]), default=None)
    if leader is None or not leader.get("lost_replicas") or len(leader["members"]["voters"]) > 1:
        return []
    text = (
        f"{name} has only one replica left since `shardkv recover`, so the loss of one more disk loses its data. "
        "Start new replicas on empty directories with --join, and add each: "
        f"`shardkv admin member add {gid} {leader['lost_replicas'][0]}=HOST:PORT`"
    )
    return [Problem(Kind.ONE_REPLICA, text)]


def how_to_return(address: str, said: Collection[Mapping[str, Any]]) -> str:
    """What to do about a silent replica. `said`: what the others of its group say."""
    leader = next((status for status in said if status["role"] == "leader"), None)
    members = leader.get("members", {}).get("voters", {}).items() if leader else ()
    number = next((node for node, at in members if at == address), "")
    if leader is None or not number:
        return "start it"
    return (
        f"start it. If its disk is lost, start it on an empty directory, then run `shardkv admin member replace "
        f"{leader.get('gid', 0)} {number} {number}={address}`"
    )


def is_refused(status: Mapping[str, Any]) -> bool:
    """Whether the group knows this replica with another disk, so that it takes no part."""
    return bool((status.get("disks") or {}).get("known_as"))


def _newest(status: Mapping[str, Any]) -> tuple[int, int]:
    return int(status.get("last_term", status["term"])), int(status.get("last_index", status["applied_index"]))


def map_problems(controllers: Mapping[str, Mapping[str, Any] | None]) -> list[Problem]:
    """A line if the controllers have lost the map, or its last changes, and the groups still know it."""
    said = [status for status in controllers.values() if status]
    strangers = {
        each["gid"]: ", ".join(each["addresses"]) for status in said for each in status.get("strangers") or ()
    }
    if any(status.get("in_doubt") for status in said):
        text = (
            "since `shardkv recover`, the controllers may lack the last changes of the map. The groups know them, and serve "
            "meanwhile: run `shardkv admin rebuild-map`"
        )
        return [Problem(Kind.MAP_IN_DOUBT, text)]
    if not strangers:
        return []
    if any(status.get("has_map") for status in said):
        return [
            Problem(
                Kind.OTHER_MAP,
                f"group {gid} at {addresses} follows another map than the controllers, so it takes no part. If it has no keys that "
                f"are missing here, stop it, move its directories away, start it on empty ones, and run `shardkv admin join {gid} ADDRESSES`",
            )
            for gid, addresses in sorted(strangers.items())
        ]
    groups = "; ".join(f"group {gid} at {addresses}" for gid, addresses in sorted(strangers.items()))
    text = (
        f"the controllers do not have the map that these groups follow: {groups}. If the controllers' disks are lost, run "
        "`shardkv admin rebuild-map`, which makes the map again from the groups. Join no group before"
    )
    return [Problem(Kind.LOST_MAP, text)]


def notes_of(status: Mapping[str, Any]) -> list[str]:
    """Lines about a replica that need no action: most are about events in the last day that are over."""
    found, damage, cut = [], status.get("damage"), status.get("log_cut")
    if damage and not damage["state_lost"]:
        last = damage["history"][-1]
        if _is_recent(damage["now_ms"], last["repaired_ms"]):
            source = f" from replica {last['repaired_from']}" if last["repaired_from"] else " from its log"
            found.append(f"{_found(damage)}; repaired{source} at {when(last['repaired_ms'])}")
    if cut and _is_recent(status.get("wall_ms", 0), cut["at_ms"]):
        found.append(
            f"its start at {when(cut['at_ms'])} cut {cut['bytes']:,} bytes of an unfinished write from the end of its "
            "log, as after a crash (damage there looks the same, and a leader sends again what is missing)"
        )
    found += [
        f"replica {node} had lost the end of its log, entry {index:,} and perhaps more, after it had acknowledged it. The "
        "leader has sent it again; replace that replica's disk, then run `shardkv admin member replace`"
        for node, index in (status.get("forgot") or {}).items()
    ]
    preferred = status.get("preferred_leader", 0)
    if status.get("role") == "leader" and preferred not in (0, status.get("replica")):
        found.append(f"replica {preferred} is preferred as the leader, and takes over once it is up to date")
    if (late := status.get("expiry_late_ms", 0) // 1000) >= LATE_SECONDS:
        found.append(f"keys expire {late} s late, because many are due at once")
    window = status.get("watch_window_seconds")
    if window is not None and window < SHORT_WINDOW_SECONDS and status.get("watchers"):
        found.append(
            f"it remembers the changes of the last {window} s only, because there are so many: a program that watches keys and is "
            "away for longer reads them all again"
        )
    return found


def _is_recent(now_ms: int, at_ms: int) -> bool:
    """Whether the time is within the last day. Times in the future come from a wrong clock, and do not count."""
    return abs(now_ms - at_ms) < TOLD_MS


def _found(damage: Mapping[str, Any]) -> str:
    last = damage["history"][-1]
    return f"{last['file']} was found damaged at {when(last['found_ms'])} ({last['why']})"


def repair_line(damage: Mapping[str, Any]) -> str:
    """The progress of the repair of a lost state, or what the repair is waiting for."""
    if damage.get("refused"):
        source = f"of replica {damage['repairing_from']} " if "percent" in damage else ""
        return (
            f"the snapshot {source}cannot be installed: {damage['refused']}. Free some space. The "
            "damaged files that were set aside use it too: if another replica is intact, delete `*.damaged` in the data directory"
        )
    if "percent" in damage:
        return f"being repaired from replica {damage['repairing_from']}, {damage['percent']} %"
    if damage["leader"]:
        return "waiting for the leader's snapshot"
    if damage["alone"]:
        return (
            "no other replica has a copy, so nothing can repair it: the replica serves nothing, and its damaged "
            "files are kept; restore a backup into a new group"
        )
    return "waiting for a leader: only a replica without damage can repair it"


def when(time_ms: int) -> str:
    """A time for people, in the local time zone."""
    return datetime.fromtimestamp(time_ms / 1000).astimezone().strftime("%Y-%m-%d %H:%M:%S")
