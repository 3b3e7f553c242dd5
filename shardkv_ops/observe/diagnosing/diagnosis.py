"""Diagnoses a whole cluster from its overview, for `admin status`, `top` and the web page.

This module has the checks that need the shard map or several groups. Those of one replica or one group are in
replica_problems.py, and those of migrations are in migrations.py.
"""

from collections import defaultdict

from shardkv.shardctrler.balance.options import OPTIONS
from shardkv.shardctrler.balance.state import HOUR_MS
from shardkv.shardctrler.nodes.state import name_of
from shardkv.shardctrler.shard_map import Gid, ShardId
from shardkv.wire.calls import Reason
from shardkv.wire.status import Statuses, documents, reachable
from shardkv.wire.util.key_text import range_arguments
from shardkv.wire.util.steps import Steps, run_at_once
from shardkv.wire.util.text import format_mib, plural
from shardkv_ops.observe.collecting.group_statuses import silent_addresses
from shardkv_ops.observe.collecting.overview import Overview
from shardkv_ops.observe.diagnosing.availability import count_available, count_moving
from shardkv_ops.observe.diagnosing.last_resort import is_new_and_unneeded, may_give_up, silent_group_advice
from shardkv_ops.observe.diagnosing.levels import levels_json
from shardkv_ops.observe.diagnosing.lookup_problems import is_hidden, lookup_problems
from shardkv_ops.observe.diagnosing.migrations import blocked_migrations, outdated_groups, stuck_migrations
from shardkv_ops.observe.diagnosing.node_advice import (
    has_revocations,
    leaderless_problem,
    machine_problems,
    missing_voters,
    planner_text,
    running_replicas,
    voter_problems,
)
from shardkv_ops.observe.diagnosing.node_summary import (
    node_notes,
    node_problems,
    nodes_json,
    placement_problems,
    planner_notes,
)
from shardkv_ops.observe.diagnosing.old_disks import abandoned_replicas
from shardkv_ops.observe.diagnosing.ownership import (
    REASSIGN_COMMAND,
    ownership_problems,
    recovered_group_problems,
)
from shardkv_ops.observe.diagnosing.recovery_advice import rebuild_problems, recovery_problems
from shardkv_ops.observe.diagnosing.verdict import health_json
from shardkv_ops.observe.symptoms.backup_problems import backup_problems
from shardkv_ops.observe.symptoms.login_problems import (
    has_expired_certificate,
    has_invalid_certificate,
    has_users_in_doubt,
)
from shardkv_ops.observe.symptoms.phrases import Phrase, Quotation, with_prefix
from shardkv_ops.observe.symptoms.replica_problems import (
    FREE_SPACE,
    NO_USERS,
    Problem,
    ProblemKind,
    catch_up_problems,
    clock_problems,
    commit_blocker,
    follower_of_unseen_leader,
    lost_group_advice,
    lost_majority,
    map_problems,
    may_change_members,
    no_leader_problem,
    replica_notes,
    replica_problems,
    restart_advice,
    single_voter_problems,
    stale_users_problems,
    unseen_leader_problem,
)
from shardkv_ops.observe.symptoms.slow_parts import slow_notes, slow_problems

MAX_BALANCER_CHANGES = 3  # Only this many of the balancer's latest changes are shown.

# This gives the problem for each protection in `ReplicaStatus.lacks`.
EXPOSURES = {
    "TLS": Problem(
        ProblemKind.NO_TLS,
        "is open to other machines WITHOUT TLS, so anyone on the network path can read and change the data: "
        "create certificates (`shardkv certs`), and start every process with --tls-cert, --tls-key and "
        "--tls-ca",
    ),
    "access control": Problem(
        ProblemKind.NO_ACCESS_CONTROL,
        "is open to other machines without access control: create an admin (`shardkv admin user add "
        "NAME --role admin`), and run `shardkv admin access enable`",
    ),
    "strong secret": Problem(
        ProblemKind.GUESSABLE_SECRET,
        "accepts a secret that is easy to guess, and the secret grants admin permissions: "
        "replace it with `shardkv admin access renew-secret`",
    ),
    "renewed secret": Problem(
        ProblemKind.WITHDRAWN_SECRET,
        "still accepts a secret that a former admin or node may know, and the secret grants admin "
        "permissions. The controllers renew it once all nodes reply. To learn what is missing, run `shardkv "
        "admin access renew-secret`",
    ),
}


def headline(overview: Overview) -> str:
    """The first line of `status` and `top`."""
    if overview.failure is not None:
        return "the controllers do not serve the map, so this is only what the nodes and their replicas report"
    serving, total = overview.served_counts()
    available, moving = count_available(overview), count_moving(overview)
    text = f"configuration {overview.config.num}: {serving} of {total} shards serve"  # Scripts parse this.
    if available == serving:
        return text
    text += f" at their assigned group; {'all' if available == total else available} available"
    return f"{text}, {moving} moving" if moving else text


def status_json(overview: Overview) -> dict[str, object]:
    """The output of `admin status -o json`. Without the controllers, the numbers of the map are null."""
    serving, total = overview.served_counts()
    numbers = {"config_num": overview.config.num, "shards": total, "serving": serving}
    staying = sorted(overview.groups.keys() - overview.leaving)
    found = problems(overview)
    return {
        **(numbers if overview.failure is None else dict.fromkeys(numbers)),
        "controllers": documents(overview.controllers),
        "groups": {str(gid): documents(overview.groups[gid]) for gid in staying},
        **nodes_json(overview.nodes),
        "node_reports": {at: report.as_json() if report else None for at, report in overview.reports.items()},
        "problems": found,
        "health": health_json(overview, found),
        "notes": notes(overview),
        "levels": levels_json(overview),
    }


def problems(overview: Overview) -> list[Problem]:
    """List every problem that needs an operator. The list is empty for a healthy cluster."""
    return run_at_once(problem_steps(overview))


def problem_steps(overview: Overview) -> Steps[list[Problem]]:
    groups = _named_groups(overview)
    found = rebuild_problems(overview) if overview.has_nodes else []
    if not found:
        found = map_problems(overview.controllers)
    # An empty map that is about to be rebuilt needs no new groups.
    awaits_lost_map = bool(found) and not overview.config.groups
    if overview.failure is None and not awaits_lost_map:
        found += _unassigned_shards(overview)
    yield
    found += [
        Problem(ProblemKind.CANNOT_MOVE, blocked.describe())
        for blocked in blocked_migrations(overview).values()
    ]
    yield
    leaderless = {gid for gid, _, _ in groups if overview.leader(gid) is None}
    found += lookup_problems(overview)
    found += _exposed_processes(overview)
    running = running_replicas(overview)
    abandoned = abandoned_replicas(overview)
    found += node_problems(
        overview.nodes, leaderless, running, has_revocations(overview), abandoned, overview.rejections
    )
    found += machine_problems(overview)
    if overview.failure is None:
        found += placement_problems(overview.voters(), overview.nodes)
    for gid, name, replicas in groups:
        yield
        if replicas or overview.failure is None:
            found += _group_problems(overview, gid, name)
    if overview.failure is not None and not found:
        text = f"{overview.failure}, although the controllers have a leader now: repeat the command"
        found.append(Problem(ProblemKind.NO_LEADER, text))
    for gid in sorted(overview.groups):
        found += _wrong_incarnation(overview, gid) + _undecided_transactions(overview, gid)
    if overview.failure is None:
        found += _double_owners(overview) + restore_problems(overview) + ownership_problems(overview)
        yield
        found += stuck_migrations(overview) + outdated_groups(overview)
        found += backup_problems(overview.controllers)
    elif overview.is_map_in_doubt:
        found += recovered_group_problems(overview)
    yield
    if overview.has_nodes:
        found += recovery_problems(overview)  # These may lose data, so they come last.
    return found


def unserved_reasons(overview: Overview) -> list[str]:
    """List the reasons why shards are not yet served by their owners in the latest configuration."""
    lines = [
        f"group {gid}: {address} {problem}. {overview.login_advice(address)}"
        for gid in sorted(overview.groups)
        for address, problem in list(overview.login_problems(gid).items())[:1]
    ]
    lines += lookup_problems(overview)
    lines += map(str, blocked_migrations(overview).values())
    lines += [
        f"group {gid} has no leader that replies"
        for gid in sorted({shard.gid for shard in overview.config.by_id.values()} & overview.groups.keys())
        if overview.leader(gid) is None and not overview.login_problems(gid)
    ]
    lines += [
        f"group {gid}: {address} {NO_USERS}"
        for gid, replicas in sorted(overview.groups.items())
        for address, status in reachable(replicas).items()
        if status.is_leader and not status.knows_users
    ]
    return [*lines, *ownership_problems(overview), *stuck_migrations(overview), *outdated_groups(overview)]


def unwritable_groups(overview: Overview) -> dict[Gid, str]:
    """Find the groups that have a leader but accept no writes, with the reason for each."""
    reasons = {gid: commit_blocker(f"group {gid}", overview.groups[gid]) for gid in sorted(overview.groups)}
    return {gid: reason for gid, reason in reasons.items() if reason}


def diagnose_controllers(overview: Overview) -> Problem | None:
    """Why no hand-started controller serves the map. Returns None if none replies, or one leads by now."""
    if overview.login_problems(0):
        return _controller_logins(overview)
    if not reachable(overview.controllers) or overview.leader(0):
        return None
    if is_hidden(overview, 0):
        return lookup_problems(overview)[0]
    return no_leader_problem("the controller", overview.controllers, may_recover=may_give_up(overview, 0))


def _controller_logins(overview: Overview) -> Problem:
    """Describe all login problems at the controllers' addresses, which may also be those of nodes."""
    logins = overview.login_problems(0)
    by_problem = defaultdict[str, list[str]](list)
    for address, problem in logins.items():
        by_problem[problem].append(address)
    findings = [
        f"{'each of ' if len(addresses) > 1 else ''}{', '.join(addresses)} {problem}"
        for problem, addresses in by_problem.items()
    ]
    silent = [at for at, status in overview.controllers.items() if status is None and at not in logins]
    if silent:
        findings.append(f"no reply came from {', '.join(silent)}")
    sentences = ["; ".join(findings), *dict.fromkeys(map(overview.login_advice, logins))]
    rejections = [overview.rejections.get(address) for address in logins]
    if all(each and each.reason is Reason.USERS_NOT_LOADED for each in rejections) and not overview.leader(0):
        if 2 * len(silent) >= len(overview.controllers) and not is_hidden(overview, 0):
            return _restarted_minority_problem([*reachable(overview.controllers), *logins], silent)
        sentences.insert(
            1,
            "A restarted controller needs a majority first: list all controllers in --controllers to see which "
            "are down. If a majority runs, the controllers may be unable to log in to each other",
        )
    has_expired = any(has_expired_certificate(overview.rejections.get(address)) for address in logins)
    if has_expired and not reachable(overview.controllers):
        # Without the map, the other servers are unknown, and cannot be checked.
        sentences.append("Certificates that were created together expire together, so renew ALL of them")
    return Problem(ProblemKind.LOGIN, ". ".join(sentences))


def _restarted_minority_problem(survivors: list[str], silent: list[str]) -> Problem:
    """The survivors send no statuses, so nothing tells this from an ordinary start, or compares their logs."""
    text = (
        f"the controller has no majority: no reply came from {', '.join(silent)}, and a restarted controller "
        "cannot check logins without one. Start the missing controllers on their old data. If you cannot, "
        f'see "A majority is lost" in docs/operations/by-hand.md, with {survivors[0]} as the survivor'
    )
    if len(survivors) > 1:
        text += ". The survivors' logs cannot be compared, so another of them may have newer changes"
    return Problem(ProblemKind.NO_MAJORITY, text)


def _named_groups(overview: Overview) -> list[tuple[Gid, str, Statuses]]:
    groups = ((gid, f"group {gid}", group) for gid, group in sorted(overview.groups.items()))
    return [(0, name_of(0) if overview.has_nodes else "the controller", overview.controllers), *groups]


def _group_problems(overview: Overview, gid: Gid, name: str) -> list[Problem]:
    """The problems of one Raft group, followed by those of each of its replicas."""
    replicas = overview.replicas(gid)
    leader = overview.leader(gid)
    logins = overview.login_problems(gid)
    statuses = reachable(replicas)
    has_nodes = overview.has_nodes

    found = []
    # If a lookup has failed, or a replica rejects our login, the group may have a leader that we cannot see.
    is_leaderless = not leader and not is_hidden(overview, gid)
    follower = follower_of_unseen_leader(replicas) if is_leaderless and not logins else None
    if follower is not None:
        found.append(unseen_leader_problem(name, follower))
    elif is_leaderless and not logins and is_new_and_unneeded(overview, gid):
        found.append(_new_group_problem(overview, gid))
    elif is_leaderless and has_nodes:
        problem = leaderless_problem(overview, gid, name)
        if not logins or problem.kind is not ProblemKind.NO_LEADER:
            found.append(problem)
    elif is_leaderless and not logins:
        if_silent = silent_group_advice(overview, gid) if gid else ""
        may_recover = may_give_up(overview, gid)
        found.append(no_leader_problem(name, replicas, may_recover=may_recover, if_silent=if_silent))
    elif lost := lost_majority(replicas):
        text = f"{name} has no majority: its leader has lost {', '.join(lost)}. Start what has stopped"
        found.append(Problem(ProblemKind.NO_MAJORITY, text, facts=["still leads"], addresses=lost))
    blocker = commit_blocker(name, replicas)
    if blocker:
        found.append(Problem(ProblemKind.NO_WRITES, f"{blocker}. {FREE_SPACE}", facts=[blocker]))
    elif any(status.read_only for status in statuses.values()):
        text = f"is READ-ONLY except for deletes: the disks of a majority are nearly full. {FREE_SPACE}"
        found.append(Problem(ProblemKind.READ_ONLY, text).with_prefix(f"{name} "))
    if leader and leader.floor_obstacles:
        text = f"{name} accepts no changes until its feature level rises: {'; '.join(leader.floor_obstacles)}"
        found.append(Problem(ProblemKind.NO_WRITES, text))
    found += missing_voters(overview, gid, name) if has_nodes else single_voter_problems(name, gid, leader)
    found += clock_problems(name, statuses)
    found += slow_problems(name, replicas, has_nodes)
    found += catch_up_problems(name, leader, replicas | overview.newcomers)

    for address in replicas:
        if address in logins:
            rejection = _login_problem(overview, address, logins[address])
            own = [Problem(ProblemKind.LOGIN, rejection).with_prefix(" ")]
        else:
            own = _member_problems(overview, gid, address, has_nodes)
        found += [problem.with_prefix(f"{name}: {address}", address) for problem in own]
    for problem in found:
        problem.gid = gid
    return found


def _new_group_problem(overview: Overview, gid: Gid) -> Problem:
    """The removal is advised only once an ordinary start cannot explain the missing leader."""
    text = (
        f"group {gid} has joined, but has no leader that replies yet. It has no data, and all shards are "
        "served. Wait for its start"
    )
    may_be_starting = any(gid in status.recent_groups for status in reachable(overview.controllers).values())
    if not may_be_starting:
        text += f", or remove it: `shardkv admin leave {gid}`"
    return Problem(ProblemKind.SILENT, text, facts=["new group", may_be_starting])


def _member_problems(overview: Overview, gid: Gid, address: str, has_nodes: bool) -> list[Problem]:
    """The problems of a replica that does not reject our login. Each text follows its address."""
    replicas = overview.replicas(gid)
    status = replicas[address]
    leader = overview.leader(gid)
    if not status:
        is_missed_by_leader = leader is not None and address in silent_addresses(leader)
        if address in overview.lookup_failures and not is_missed_by_leader:
            return []  # It may be well, and `lookup_problems` names it.
        if has_nodes:
            return voter_problems(overview, gid, address, status)
        advice = restart_advice(address, leader if may_change_members(replicas) else None)
        return [Problem(ProblemKind.SILENT, advice).with_prefix(" does not answer: ")]
    found = replica_problems(status, replicas, has_nodes)
    if has_nodes and leader and status.space == "FULL":  # `replica_problems` names the space first.
        space, planner = found[0], planner_text(overview, gid)
        found[0] = Problem(space.kind, f"{space}. {planner}", facts=[space, planner])
    found += stale_users_problems(status, overview.leader(0))
    if has_nodes:
        found += voter_problems(overview, gid, address, status)
    return found


def _login_problem(overview: Overview, address: str, text: str) -> str:
    """Add the advice. While a cluster of nodes lacks its controllers, no credentials are to blame."""
    rejection = overview.rejections.get(address)
    if overview.has_nodes and has_users_in_doubt(rejection):
        return text  # `rebuild_problems` has the command, with its login.
    lacks_controllers = overview.has_nodes and (overview.failure is not None or overview.nodes.is_recovering)
    if lacks_controllers and rejection and not has_invalid_certificate(rejection):
        if rejection.reason is Reason.USERS_NOT_LOADED or overview.awaits_rebuild:
            return "is running, but cannot check logins yet: the controllers need a majority and the map first"
    advice = overview.login_advice(address)
    return Phrase(f"{text}. {advice}", [Quotation(text), advice])  # The text quotes the replica's rejection.


def _exposed_processes(overview: Overview) -> list[Problem]:
    """One problem for each protection that some processes lack: TLS, access control, or a safe secret."""
    lacking: dict[str, list[str]] = {}
    awaits_rebuild = overview.has_nodes and overview.awaits_rebuild
    for gid, _, replicas in _named_groups(overview):
        for address, status in reachable(replicas).items():
            for protection in status.lacks:
                if protection == "access control" and not gid and awaits_rebuild:
                    continue  # `rebuild-map` brings back the users, so nobody should create an admin now.
                lacking.setdefault(protection, []).append(address)
    found = []
    for protection, (first, *others) in sorted(lacking.items()):
        if exposure := EXPOSURES.get(protection):
            names = f"{first} (and {len(others)} more)" if others else first
            found.append(Problem(exposure.kind, f"{names} {exposure}", addresses=[first]))
    return found


def _double_owners(overview: Overview) -> list[Problem]:
    found = []
    for (one, other), keys in overview.double_owners.items():
        more = f" and {plural(len(keys) - 1, 'more range')}" if len(keys) > 1 else ""
        leaders = [overview.double_owner_addresses[gid] for gid in (one, other)]
        text = (
            f"groups {one} and {other} BOTH serve the keys from {range_arguments(*keys.spans[0], ' to ')}"
            f"{more}, at {' and '.join(leaders)}, so each lacks the other's writes. Stop the writers of these "
            f"keys. {REASSIGN_COMMAND} shows which copy it would delete: save that one before you confirm"
        )
        found.append(Problem(ProblemKind.TWO_OWNERS, text, facts=[bool(more)], addresses=leaders))
    return found


def restore_problems(overview: Overview) -> list[Problem]:
    """Report shards that a restore has closed to clients. The restore may be running or interrupted."""
    closed = sum(status.state == "RESTORING" for _, _, status in overview.all_shards())
    text = (
        f"{closed} of {len(overview.config.by_id)} shards are closed to clients until a restore ends. If it "
        "was interrupted, repeat `shardkv restore`, or open the shards with `shardkv admin abort-restore`"
    )
    return [Problem(ProblemKind.RESTORING, text)] if closed else []


def _undecided_transactions(overview: Overview, gid: Gid) -> list[Problem]:
    """Report prepared transactions that lock keys of a group and cannot be resolved."""
    leader = overview.leader(gid)
    if not leader or not leader.undecided:
        return []
    oldest = leader.undecided
    held = f"key {oldest.key!r} of shard {oldest.shard} for {oldest.seconds:.0f} s: {oldest.why}"
    what = "an undecided transaction has held"
    if oldest.count > 1:
        what = f"{oldest.count} undecided transactions hold keys. The oldest one has held"
    return [
        Problem(
            ProblemKind.UNDECIDED,
            f"group {gid}: {what} {held}. It is decided when all groups reply: start any that have stopped",
            facts=[oldest.count > 1, Quotation(oldest.key), Quotation(oldest.why)],
        )
    ]


def _unassigned_shards(overview: Overview) -> list[Problem]:
    """Report shards without an owner, as before the first group joins and after the last one leaves."""
    shards = overview.config.by_id
    unassigned = sum(not shard.gid for shard in shards.values())
    holders = sorted({shard.holder for shard in shards.values() if shard.holder and not shard.gid})
    where = f"; group {', '.join(map(str, holders))} still has their data" if holders else ""
    text = f"{unassigned} of {len(shards)} shards have no group, so they are not served{where}"
    advice = "The planner creates the groups" if overview.nodes.nodes else "Add a group: `shardkv admin join`"
    if overview.nodes.settings.HasField("groups") and not overview.nodes.settings.groups:
        advice = "The number of groups is fixed at 0, so add one: `shardkv admin node groups 1`"
    return [Problem(ProblemKind.NO_GROUP, f"{text}. {advice}")] if unassigned else []


def _wrong_incarnation(overview: Overview, gid: Gid) -> list[Problem]:
    """Report a group whose incarnation differs from the one in the shard map. Such a group serves nothing."""
    registered = overview.config.incarnations.get(gid, 0)
    statuses = reachable(overview.groups[gid]).values()
    if any(status.has_wrong_disk for status in statuses):
        # A replica that still has its old disk rejects this one, so the data may exist. The advice for that
        # case comes from `replica_problems`.
        return []
    for status in statuses:
        if overview.is_other_incarnation(gid, status):
            last_resort = lost_group_advice(gid, overview.awaits_rebuild, overview.is_last_group(gid))
            text = (
                f"group {gid}: its replicas have incarnation {status.incarnation}, but the map has "
                f"{registered:016x}: their disks were lost, so the group serves nothing. Start it on its old "
                f"disks. If they are gone, {last_resort}"
            )
            return [Problem(ProblemKind.LOST_GROUP, text)]
    return []


# ---- Notes, which need no action


def notes(overview: Overview) -> list[str]:
    """Format one line for each recent event that needs no action."""
    repeated = _repeated_planner_notes(overview)
    lines = [line for line in node_notes(overview.nodes) if line not in repeated]
    groups = _named_groups(overview)
    for gid, name, replicas in groups:
        lines += [with_prefix(f"{name}: ", line, [gid == 0]) for line in slow_notes(replicas)]
    lines += [with_prefix("auto: ", line) for line in balancer_notes(overview)]
    for gid, name, replicas in groups:
        for address, status in reachable(replicas).items():
            own = replica_notes(status, overview.has_nodes)
            lines += [with_prefix(f"{name}: {address}: ", line, [gid == 0], [address]) for line in own]
    return lines


def _repeated_planner_notes(overview: Overview) -> set[str]:
    """The notes about the planner that would only repeat what a problem says."""
    planner = planner_notes(overview.nodes)
    if not planner:
        return set()
    if overview.nodes.is_recovering:
        # The planner waits for `rebuild-map`, and a problem names that command with its login.
        return {note for note, _ in planner}
    quoted = {part for problem in problems(overview) for part in problem.parts() if isinstance(part, Quotation)}
    return {note for note, line in planner if line.short_text in quoted}


def balancer_notes(overview: Overview) -> list[str]:
    """Describe the balancer's changes within the last hour, and the load that it cannot spread."""
    leader = overview.leader(0)
    if not leader or not leader.auto:
        return []
    balancer = leader.auto
    lines: list[str] = []
    for shard in balancer.pinned:
        size = _shard_bytes(overview, shard)
        if size >= OPTIONS.split_bytes:
            text = (
                f"shard {shard} is pinned and has about {format_mib(size)}, so the cluster does not split it. "
                f"`shardkv admin unpin {shard}` allows that"
            )
            lines.append(Phrase(text, ["pinned"]))
    lines += [
        f"configuration {change.num}: {change.kind} of shard {change.shard}: {change.reason}"
        for change in balancer.done[-MAX_BALANCER_CHANGES:]
        if change.at_ms + HOUR_MS > leader.wall_ms
    ]
    if balancer.would:
        lines.append(f"dry run: would {balancer.would} (`shardkv admin auto on` allows such changes)")
    return [*lines, *map(Quotation, balancer.notes)]


def _shard_bytes(overview: Overview, shard: ShardId) -> int:
    known = overview.config.by_id.get(shard)
    status = overview.shards(known.gid).get(shard) if known else None
    return status.bytes if status else 0
