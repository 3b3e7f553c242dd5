"""Fail-slow detection for operators: names the disks and links of a group that work, but slowly.

Most figures are standing waits (`raft/protocol/waits.py`): every sync or heartbeat has taken at least that long
for some seconds. So neither a hiccup nor a burst of load is a problem. A link is compared with its own best
RTT, so distance is not a problem either.

The input is each replica's `PaceStatus`, and the leader's `LinkStatus` for each follower (`wire/status.py`). A
*sync* is an fsync of the Raft log. A link is *saturated* while large messages keep it full, and *narrow* if it
lacks bandwidth. A leader *gives way*, or makes a *handover*, when it is slow, and so steps down at once and
tells a faster follower to campaign (`raft/protocol/pace.py`).

`diagnosing/diagnosis.py` calls this module for each group. A *problem* comes with advice, and a *note* only
informs.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from shardkv.wire.handover_reasons import DESCRIPTIONS, Reason
from shardkv.wire.status import (
    GaveWay,
    LinkStatus,
    PaceStatus,
    ReplicaStatus,
    SlowedWrites,
    Statuses,
    leader_among,
    reachable,
)
from shardkv_ops.observe.symptoms.phrases import Phrase
from shardkv_ops.observe.symptoms.replica_problems import (
    MAX_APPLY_SECONDS,
    Problem,
    ProblemKind,
    disk_hangs,
    relocation_advice,
)

# Clients are still served with these problems, so they must not fail a command.
SLOW_KINDS = frozenset((ProblemKind.SLOW_DISK, ProblemKind.SLOW_LINK))


@dataclass(frozen=True, slots=True)
class SlownessOptions:
    """The thresholds from which a part is reported."""

    # A sync or an RTT is an outlier if it exceeds this multiple of the best other one, by `margin_seconds`.
    # On an overloaded machine, a leader measures several times as long as its followers on the same disk.
    factor: float = 7.0
    margin_seconds: float = 0.04
    # All disks are slow if even the best one needs longer for a sync. A healthy hard disk needs a tenth.
    max_best_sync_seconds: float = 0.15
    # A disk whose syncs take longer is slow, whatever the others need.
    max_sync_seconds: float = 0.4
    # A longer wait to apply entries is reported. Shorter ones also occur with a cold cache.
    max_apply_seconds: float = MAX_APPLY_SECONDS
    # A link is slow if its RTT exceeds this multiple of its own minimum, by `link_margin_seconds`.
    link_factor: float = 2.0
    link_margin_seconds: float = 0.08
    # No distance on earth explains a longer RTT.
    max_rtt_seconds: float = 0.7
    # A link is narrow if it has been saturated for longer, while another carries the same entries with ease.
    max_saturated_seconds: float = 5.0
    # A busy event loop prolongs each measured wait by up to this multiple of its timers' lateness.
    pause_factor: float = 2.0


OPTIONS = SlownessOptions()


def slow_problems(name: str, replicas: Statuses, has_nodes: bool) -> list[Problem]:
    """Report the slow disks and links of the group with this name.

    `has_nodes` says whether nodes run the cluster's replicas, which changes only the advice.
    """
    disks = _slow_syncs(replicas, has_nodes) + _slow_reads(replicas)
    links = _narrow_uplinks(replicas)
    leader = leader_among(replicas.values())
    if leader:
        # A saturated link may also have a long RTT, which would only repeat the problem.
        links += _saturated_links(leader, replicas) or _slow_links(leader, replicas)
    return [
        *(Problem(ProblemKind.SLOW_DISK, f"{name}: {text}", facts=[text]) for text in disks),
        *(Problem(ProblemKind.SLOW_LINK, f"{name}: {text}", facts=[text]) for text in links),
    ]


def slow_notes(replicas: Statuses) -> list[str]:
    """Describe recent handovers, slowed writers, and followers that are far away or have a slow link."""
    lines: list[str] = [
        _describe_handover(address, pace.gave_way)
        for address, pace in _paces(replicas).items()
        if pace.gave_way and pace.gave_way.reason != Reason.LINK
    ]
    if leader := leader_among(replicas.values()):
        lines += map(_describe_slowed_writes, leader.slowed_writes)
    min_rtts = {address: link.min_rtt_seconds for address, link in _links(replicas).items()}
    for address, seconds in min_rtts.items():
        if _is_outlier(seconds, _others(min_rtts, address), OPTIONS.link_margin_seconds):
            text = (
                f"{address} is far from its leader, or has a slow link: a round trip takes at least "
                f"{_compare(min_rtts, address)}"
            )
            lines.append(Phrase(text, ["far"], [address]))
    return lines


def _describe_slowed_writes(slowed: SlowedWrites) -> str:
    match slowed.reason:
        case "migration":
            text = f"writes to shard {slowed.shard} are slowed until its move has caught up with them"
            return Phrase(text, ["slowed"])
        case "expiry":
            return "bulk writes with TTLs are slowed to the rate at which keys can expire"
        case "compaction":
            return "bulk writes are slowed until compactions have caught up with them"
    return f"writes are slowed because of {slowed.reason}"  # A later release may have further reasons.


# ---- Disks


def _slow_syncs(replicas: Statuses, has_nodes: bool) -> list[str]:
    # A disk that hangs is a problem of its own.
    paces = _paces({address: each for address, each in reachable(replicas).items() if not disk_hangs(each)})
    # A replica with too few syncs for a standing wait is not judged, but its last ones serve for comparison.
    syncs = {address: pace.standing_sync_seconds or pace.sync_seconds for address, pace in paces.items()}
    syncs = {address: seconds for address, seconds in syncs.items() if seconds}
    slow = []
    for address, pace in paces.items():
        seconds = pace.standing_sync_seconds - _loop_delay(pace)
        is_outlier = _is_outlier(seconds, _others(syncs, address), OPTIONS.margin_seconds)
        is_best_slow = min([seconds, *syncs.values()]) > OPTIONS.max_best_sync_seconds
        if is_outlier or is_best_slow or seconds > OPTIONS.max_sync_seconds:
            slow.append(address)
    if len(slow) > 1 and len(slow) == len(reachable(replicas)):
        figures = ", ".join(f"{_format(seconds)} at {address}" for address, seconds in syncs.items())
        text = (
            f"all disks are slow: a sync takes {figures}. Every write waits for that, whichever replica "
            "leads. Reduce the load on these disks, or use faster ones"
        )
        return [Phrase(text, ["all_syncs"], syncs)]
    return [
        Phrase(
            f"{address} has a slow disk: a sync takes {_compare(syncs, address)}. Check the disk and what else "
            f"uses it. If this lasts, {relocation_advice(has_nodes)}",
            ["sync"],
            [address],
        )
        for address in slow
    ]


def _slow_reads(replicas: Statuses) -> list[str]:
    """Describe the replicas whose committed entries wait long to be applied, usually for disk reads."""
    # A replay after a restart is a problem of its own.
    paces = _paces({address: each for address, each in reachable(replicas).items() if not each.replay_entries})
    waits = {address: pace.apply_seconds for address, pace in paces.items()}
    texts: list[str] = []
    for address, pace in paces.items():
        if pace.apply_seconds - _loop_delay(pace) > OPTIONS.max_apply_seconds:
            text = (
                f"{address} is slow to apply committed entries: they wait {_compare(waits, address)}. The "
                "usual cause is a disk whose reads are slow or hang: check the disk, and read the replica's log"
            )
            texts.append(Phrase(text, ["apply"], [address]))
    return texts


# ---- Links


def _narrow_uplinks(replicas: Statuses) -> list[str]:
    """Describe the replicas that recently gave way because of their links.

    A follower sends little, so only such a handover shows that its uplink is narrow. A long RTT causes the same
    `Reason.LINK`, and this does not tell the two apart, so the advice names both.
    """
    handovers = [
        _describe_handover(address, pace.gave_way)
        for address, pace in _paces(replicas).items()
        if pace.gave_way and pace.gave_way.reason == Reason.LINK
    ]
    return [Phrase(f"{each}. Its links were slow: check their bandwidth and RTT", [each]) for each in handovers]


def _saturated_links(leader: ReplicaStatus, replicas: Statuses) -> list[str]:
    """Blame the leader if all its links are saturated, and a follower only while another link is not.

    A single link counts as all, so that a narrow uplink is named while the other follower is down. The fault
    may then be at the follower's end, so the advice only begins at the leader.
    """
    statuses, links = reachable(replicas), _links(replicas)
    shared_seconds = min((link.saturated_seconds for link in links.values()), default=0.0)
    if shared_seconds > OPTIONS.max_saturated_seconds:
        # The leader cannot always give way, as when a follower is down.
        text = (
            f"the leader {leader.leader} has narrow links: those to all reachable followers have been "
            f"saturated for {shared_seconds:,.0f} s. Check the bandwidth, beginning at the leader's uplink"
        )
        return [Phrase(text, ["all_saturated"], [leader.leader])]
    if shared_seconds:
        return []  # No follower stands out, because a transfer has begun to fill all links.
    return [
        Phrase(
            f"{address} has a slow link from its leader: it has been saturated for "
            f"{link.saturated_seconds:,.0f} s, and the replica lacks "
            f"{max(0, leader.last_index - statuses[address].last_index):,} entries. Check the bandwidth "
            "between them",
            ["saturated"],
            [address],
        )
        for address, link in links.items()
        if link.saturated_seconds > OPTIONS.max_saturated_seconds
    ]


def _slow_links(leader: ReplicaStatus, replicas: Statuses) -> list[str]:
    """Describe the links with a long RTT, as one problem of the leader if it has several and all are slow.

    A single link does not show which end is at fault, so its advice covers the network between both.
    """
    statuses, links = reachable(replicas), _links(replicas)
    slow = [address for address, link in links.items() if _is_slow_link(link, leader, statuses[address])]
    rtts = {address: link.rtt_seconds for address, link in links.items()}
    if len(slow) > 1 and len(slow) == len(links):
        figures = ", ".join(f"{_format(seconds)} to {address}" for address, seconds in rtts.items())
        text = (
            f"the leader {leader.leader} has slow links to all followers: a round trip takes {figures}. Check "
            "the network, beginning at the leader"
        )
        return [Phrase(text, ["all_rtts"], [leader.leader, *rtts])]
    return [
        Phrase(
            f"{address} has a slow link to its leader: a round trip takes {_compare(rtts, address)}, and took "
            f"{_format(links[address].min_rtt_seconds)} at best. Check the network between them",
            ["rtt"],
            [address],
        )
        for address in slow
    ]


def _links(replicas: Statuses) -> dict[str, LinkStatus]:
    """The leader's links to the followers that reply, except those that a snapshot may be filling."""
    leader = leader_among(replicas.values())
    if leader is None or leader.pace is None:
        return {}
    numbers = {address: str(status.replica) for address, status in reachable(replicas).items()}
    return {
        address: leader.pace.links[number]
        for address, number in numbers.items()
        if number in leader.pace.links and number not in leader.catching_up
    }


def _is_slow_link(link: LinkStatus, leader: ReplicaStatus, follower: ReplicaStatus) -> bool:
    """Whether the RTT far exceeds the link's own minimum: with a minimum of 30 ms, 2 * 30 + 80 ms."""
    seconds = link.rtt_seconds - _loop_delay(leader.pace) - _loop_delay(follower.pace)
    usual_limit = OPTIONS.link_factor * link.min_rtt_seconds + OPTIONS.link_margin_seconds
    return seconds > min(usual_limit, OPTIONS.max_rtt_seconds)


# ---- Figures


def _paces(replicas: Statuses) -> dict[str, PaceStatus]:
    return {address: status.pace for address, status in reachable(replicas).items() if status.pace is not None}


def _loop_delay(pace: PaceStatus | None) -> float:
    """The part of a measured wait that a busy process may have added itself."""
    return OPTIONS.pause_factor * pace.pause_seconds if pace else 0.0


def _others(waits: Mapping[str, float], address: str) -> list[float]:
    return [seconds for other, seconds in waits.items() if other != address]


def _is_outlier(seconds: float, others: list[float], margin_seconds: float) -> bool:
    """With others of 2 and 5 ms and a margin of 40 ms, an outlier exceeds 7 * 2 + 40 = 54 ms."""
    return bool(others) and seconds > OPTIONS.factor * min(others) + margin_seconds


def _compare(waits: Mapping[str, float], address: str) -> str:
    """Format the wait of one replica, followed by those of the others."""
    own = _format(waits[address])
    others = ", ".join(map(_format, _others(waits, address)))
    return f"{own} (others: {others})" if others else own


def _describe_handover(address: str, handover: GaveWay) -> Phrase:
    descriptions = {reason.value: text for reason, text in DESCRIPTIONS.items()}
    awaited = descriptions.get(handover.reason, handover.reason)  # A later release may have more reasons.
    text = (
        f"{address} gave up the leadership {handover.age_seconds:,.0f} s ago, after waiting up to "
        f"{_format(handover.wait_seconds)} for {awaited}"
    )
    return Phrase(text, ["handover", handover.reason], [address])


def _format(seconds: float) -> str:
    return f"{1000 * seconds:.1f} ms" if seconds < 0.01 else f"{1000 * seconds:,.0f} ms"
