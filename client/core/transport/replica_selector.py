"""Replica selection: picks the replica that gets a batcher's next frame.

Writes and most reads go to the leader. A clerk starts with a guess, and follows the leader hints in
rejections. Its batchers share that guess (`Router.leader`). Reads that any replica may serve go to all
replicas, round-robin.

Linearizable reads fall back to follower reads (ReadIndex, Raft thesis §6.4) in two cases:

- The client cannot reach the leader, but another replica can.
- The leader is far away and another replica is near. That replica's ReadIndex request takes one round trip to
  the leader, whereas a leader that gets the read directly must first contact the other replicas.

If the replicas are far apart, only the near ones get the reads that any replica may serve.
"""

from collections.abc import Sequence
from math import inf
from random import Random

from shardkv.wire.rpc.interface import RttLookup
from shardkv.wire.util.address import LeaderTracker

# An unreachable leader gets one frame per this interval. An unreachable near replica is avoided for this long.
UNREACHABLE_RETRY_SECONDS = 10.0
# The follower-read fallback lasts this long. The next read then shows whether the leader has changed.
FALLBACK_SECONDS = 1.0
# Frames for the leader may still be in flight to the follower. So it is given up only if it rejects for longer.
REJECTING_SECONDS = FALLBACK_SECONDS / 2

NEGLIGIBLE_RTT_SECONDS = 0.002  # An RTT below this is no reason to prefer another replica.
NEAR_RTT_FACTOR = 1.5  # A replica is near if its RTT is at most this multiple of the lowest one.
RTT_CHECK_SECONDS = 1.0  # The interval between two comparisons of the RTTs.
PROBE_SECONDS = 1.0  # The interval between two probes of an excluded replica.


class NearReplicas:
    """Finds the near replicas of a group whose replicas are far apart."""

    def __init__(self, rtt_to: RttLookup) -> None:
        self._rtt_to = rtt_to
        self._near: tuple[str, ...] = ()
        self._addresses: Sequence[str] = ()  # The group's replicas at the last comparison.
        self._next_check_at = 0.0
        # The replicas that failed a request, each with the time until which it is avoided.
        self._avoided: dict[str, float] = {}

    def among(self, addresses: Sequence[str], now: float, leader: str = "") -> tuple[str, ...]:
        """Return the near replicas, or an empty tuple if all are equally good.

        If `leader` is given and near, it serves all reads, and the RTTs of the others are not measured.
        """
        if now >= self._next_check_at or addresses != self._addresses:
            self._next_check_at, self._addresses = now + RTT_CHECK_SECONDS, addresses
            self._near = self._find_near(addresses, now, leader)
        return self._near

    def _find_near(self, addresses: Sequence[str], now: float, leader: str) -> tuple[str, ...]:
        if leader and self._rtt_to(leader) < NEGLIGIBLE_RTT_SECONDS:
            return ()
        rtts = {address: self._rtt_to(address) or inf for address in addresses}
        usable = {address: rtt for address, rtt in rtts.items() if now >= self._avoided.get(address, 0.0)}
        max_rtt = max(NEAR_RTT_FACTOR * min(usable.values(), default=inf), NEGLIGIBLE_RTT_SECONDS)
        near = tuple(address for address, rtt in usable.items() if rtt <= max_rtt < inf)
        return near if len(near) < len(addresses) else ()

    def avoid(self, address: str, until: float) -> None:
        if address in self._near:
            self._avoided[address], self._next_check_at = until, 0.0

    def __contains__(self, address: str) -> bool:
        return address in self._near


class ExcludedReplicas:
    """The replicas that get no reads for now, because they were unreachable or rejected a read.

    This is outlier ejection. A replica is readmitted once it has served a probe, which is a copy of a frame, so
    no caller waits for it.
    """

    def __init__(self) -> None:
        self._is_unreachable: dict[str, bool] = {}
        self._probe_at = 0.0

    def add(self, address: str, is_unreachable: bool, now: float) -> None:
        if not self._is_unreachable:
            self._probe_at = now + PROBE_SECONDS
        self._is_unreachable[address] = is_unreachable

    def discard(self, address: str) -> None:
        self._is_unreachable.pop(address, None)

    def best(self, preferred: Sequence[str], addresses: Sequence[str]) -> Sequence[str]:
        """Return the replicas to read from. If all are excluded, prefer those that are reachable."""
        excluded = self._is_unreachable
        if not excluded:
            return preferred
        return (
            [address for address in preferred if address not in excluded]
            or [address for address in addresses if address not in excluded]
            or [address for address in addresses if not excluded[address]]
            or addresses
        )

    def due_probes(self, addresses: Sequence[str], now: float) -> Sequence[str]:
        if not self._is_unreachable or now < self._probe_at:
            return ()
        self._probe_at = now + PROBE_SECONDS
        self._is_unreachable = {
            address: state for address, state in self._is_unreachable.items() if address in addresses
        }
        return tuple(self._is_unreachable)


class FollowerReadFallback:
    """Sends reads to a follower while this client cannot reach the leader, but the follower can."""

    def __init__(self, method: str) -> None:
        """`method` is the linearizable read that any replica serves."""
        self.method = method
        # The unreachable replicas, each with the time at which to try it again if it is the leader.
        self._unreachable: dict[str, float] = {}
        self._leader = ""
        self.follower = ""  # The replica that serves the reads in the place of `_leader`.
        self._until = 0.0
        # The last hint, as the leader and the replica that has named it, until that leader replies.
        self._hint = "", ""
        self._has_hint_failed = False  # That leader has been unreachable since the last selection.
        self._rejects_since = inf  # When the follower has first rejected a read since it last served one.

    def on_failure(self, addresses: Sequence[str], address: str, is_unreachable: bool, now: float) -> None:
        if is_unreachable:
            self._unreachable[address] = now + UNREACHABLE_RETRY_SECONDS
        hinted_leader, _ = self._hint
        if address == self.follower:
            self._try_next_follower(addresses)
        elif is_unreachable and address == hinted_leader and not self.is_active(now):
            self._has_hint_failed = True

    def _try_next_follower(self, addresses: Sequence[str]) -> None:
        if self.follower in addresses:
            at = addresses.index(self.follower)
            others = (*addresses[at + 1 :], *addresses[:at])
            self.follower = next((other for other in others if other != self._leader), "")
        self._hint, self._rejects_since = ("", ""), inf

    def on_leader_hint(self, leader: str, by: str, now: float) -> None:
        """Start the fallback if a follower has named an unreachable leader. End it if that names another."""
        self._hint = leader, by
        if leader in self._unreachable:
            is_repeated = by == self.follower and self.is_active(now)
            self._rejects_since = min(self._rejects_since, now) if is_repeated else now
            self._leader, self.follower, self._until = leader, by, now + FALLBACK_SECONDS
        elif by == self.follower:
            self.follower = ""

    def is_active(self, now: float) -> bool:
        return now < self._until and bool(self.follower)

    def select(self, addresses: Sequence[str], leader: str, method: str, now: float) -> tuple[str, str] | None:
        """Return the address and method for a frame, or None if it can go to `leader` with `method`."""
        if self._has_hint_failed:
            # The replica that has given the hint is reachable, and the others may not be.
            self._has_hint_failed = False
            self.on_leader_hint(*self._hint, now)
        if self.follower not in addresses:
            return None
        if not self.is_active(now):  # The follower's reply shows whether the leader has changed.
            return (self.follower, method) if leader == self._leader else None
        if now - self._rejects_since >= REJECTING_SECONDS:  # The follower cannot reach the leader either.
            self._try_next_follower(addresses)
            if not self.follower:
                return None
        if self._leader in addresses and now >= self._unreachable.get(self._leader, now):
            # One frame tries the leader, and the other frames do not wait for that attempt.
            self._unreachable[self._leader] = now + UNREACHABLE_RETRY_SECONDS
            return self._leader, method
        return self.follower, self.method

    def on_reply(self, address: str) -> None:
        """Record that the replica at `address` has replied. If it is the leader, the fallback ends."""
        if address == self._hint[0]:
            self._hint = "", ""
        if address == self.follower:
            self._rejects_since = inf
        if self._unreachable and self._unreachable.pop(address, None) is not None and address == self._leader:
            self.follower = ""


class ReplicaSelector:
    """Picks the replica and the RPC method for each frame of one batcher."""

    def __init__(
        self,
        rng: Random,
        method: str,
        is_spread: bool = False,
        fallback_method: str = "",
        rtt_to: RttLookup = lambda address: 0.0,
        leader: LeaderTracker | None = None,
    ) -> None:
        """`is_spread` means that every replica serves `method`.

        If only the leader does, `fallback_method` may name the equivalent read that any replica serves.
        """
        self._method, self._is_spread = method, is_spread
        self._near = NearReplicas(rtt_to)
        self._excluded = ExcludedReplicas()
        self._fallback = FollowerReadFallback(fallback_method) if fallback_method else None
        # If every frame goes to the leader, there is no need to call `plan`.
        self.is_fixed = not is_spread and not fallback_method
        self._round_robin = rng.randrange(1 << 16)
        self._leader = leader or LeaderTracker("", rng)
        self._presumed_leader = ""  # The replica that got the last frame, if it got that as the leader.
        self._now = 0.0  # The time of the last call of `plan`.
        self._served_by = ""  # The replica that served the last frame, or "" if that frame failed.

    def plan(self, replicas: int, now: float) -> int:
        """Set the time for the next selections, and return the number of replicas that share the frames."""
        self._now = now
        return max(1, replicas) if self._is_spread else 1

    def select(self, addresses: Sequence[str]) -> tuple[str, str]:
        """Return the address for the next frame, and the method to call there."""
        if self._is_spread:
            near = self._excluded.best(self._near.among(addresses, self._now) or addresses, addresses)
            self._round_robin += 1
            return near[self._round_robin % len(near)], self._method
        leader = self._leader.address
        if leader not in addresses:
            leader = self._leader.choose_among(addresses)
        if self._fallback is not None:
            self._presumed_leader = ""
            fallback_route = self._fallback.select(addresses, leader, self._method, self._now)
            if fallback_route:
                return fallback_route
            near = self._near.among(addresses, self._now, leader)
            if near and leader not in near:
                self._round_robin += 1
                return near[self._round_robin % len(near)], self._fallback.method
        self._presumed_leader = leader
        return leader, self._method

    def steady_leader(self) -> str:
        """Return the leader if it has served the last frame itself, and otherwise an empty string."""
        uses_followers = self._is_spread or (self._fallback is not None and self._fallback.is_active(self._now))
        return self._served_by if self._served_by == self._leader.address and not uses_followers else ""

    def due_probes(self, addresses: Sequence[str]) -> Sequence[str]:
        """Return the excluded replicas to probe with a copy of this frame. `readmit` each that serves it."""
        return self._excluded.due_probes(addresses, self._now) if self._is_spread else ()

    def readmit(self, address: str) -> None:
        self._excluded.discard(address)

    def on_leader_hint(self, address: str, by: str) -> None:
        """Record that the replica at `by` has rejected a frame, and named `address` as the leader."""
        self._served_by = ""
        if by != self._presumed_leader:
            # It was meant to serve reads in the leader's place, but it lags behind.
            self._near.avoid(by, self._now + UNREACHABLE_RETRY_SECONDS)
        if self._is_spread:  # A replica that cannot even serve such a read may name a former leader.
            self._excluded.add(by, False, self._now)
            return
        if self._fallback is not None:
            self._fallback.on_leader_hint(address, by, self._now)
        self._leader.on_redirect(address, by)

    def on_success(self, address: str) -> None:
        self._served_by, fallback = address, self._fallback
        if self._is_spread:
            self._excluded.discard(address)
        elif address != self._leader.address and address not in self._near:
            if fallback is None or address != fallback.follower or not fallback.is_active(self._now):
                self._leader.on_reply(address)
        if fallback is not None:
            fallback.on_reply(address)

    def on_failure(self, addresses: Sequence[str], address: str, is_unreachable: bool) -> None:
        """Move on from a replica that is unreachable or knows no leader."""
        self._served_by = ""
        if self._is_spread:
            self._excluded.add(address, is_unreachable, self._now)
        self._near.avoid(
            address, self._now + (UNREACHABLE_RETRY_SECONDS if is_unreachable else FALLBACK_SECONDS)
        )
        if self._fallback is not None:
            self._fallback.on_failure(addresses, address, is_unreachable, self._now)
        self._leader.on_failure(address, addresses)
