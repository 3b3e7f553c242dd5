"""Advice for a group that cannot elect a leader because of replicas with corrupt databases.

Such a replica cannot lead, but keeps its log and votes (`raft/integrity/repair.py`). Raft's election
restriction (§5.4.1) makes it reject each candidate with an older log. So the intact replicas may all be unable
to win, although every voter runs.
"""

from collections.abc import Mapping

from shardkv.wire.status import Damage, Members, ReplicaStatus, Statuses, reachable
from shardkv_ops.observe.symptoms.phrases import Phrase

MANUAL = '"Corrupt files" in docs/operations/failures.md'


def survivor_rank(status: ReplicaStatus) -> tuple[bool, tuple[int, int]]:
    """Orders replicas by their fitness for `shardkv recover`, which rejects corrupt ones."""
    return not status.awaits_repair, status.log_position


def corrupt_voters_advice(replicas: Statuses) -> str:
    """Why corruption prevents an election, and the remedies. It is empty if an intact replica can win."""
    running = {at: status for at, status in reachable(replicas).items() if not status.has_wrong_disk}
    corrupt = {at: status for at, status in running.items() if status.awaits_repair}
    if not corrupt:
        return ""
    survivor = max(running, key=lambda address: survivor_rank(running[address]))
    if survivor in corrupt:
        cause, remedy = "every replica that replies is corrupt, so none can lead", f"follow {MANUAL}"
    elif _can_win(running[survivor], running[survivor].members, running):
        return ""
    else:
        cause = f"corrupt replicas cannot lead, and do not vote for {survivor}, because its log is older"
        remedy = _remedy(survivor, corrupt, running)
    if len(running) < len(replicas):
        start = "start the replicas that are down"
        is_past_start = all(status.is_past_start for status in running.values())
        remedy = f"{start}. Only if that is impossible, {remedy}" if is_past_start else start
    return Phrase(f"{cause}. To repair that, {remedy}")


def _can_win(candidate: ReplicaStatus, members: Members, running: Mapping[str, ReplicaStatus]) -> bool:
    """Whether a majority of the voters runs, and has no newer log than `candidate`."""
    votes = {str(each.replica) for each in running.values() if each.log_position <= candidate.log_position}
    voter_sets = filter(None, (members.voters, members.outgoing))
    return all(2 * len(votes & voters.keys()) > len(voters) for voters in voter_sets)


def _remedy(survivor: str, corrupt: Mapping[str, ReplicaStatus], running: Mapping[str, ReplicaStatus]) -> str:
    """Prefer a copy of the survivor's database, on which a corrupt replica can replay its newer log."""
    intact = running[survivor]
    has_database = intact.gid != 0  # A controller has only a state file.
    recover = (
        f"run `shardkv recover DATA --writes-may-be-lost --force` with the directory of {survivor} as DATA, as "
        f"in {MANUAL}. Unless a node runs that replica, stop it first. This loses the writes that it lacks"
    )
    for address, status in corrupt.items():
        if not has_database or not _can_win(status, intact.members, running):
            continue
        copy = f"copy the database of {survivor} to {address}, as in {MANUAL}. This loses nothing"
        if (status.damage or Damage()).log_base <= intact.applied_index:
            return copy
    return recover
