"""Paces expiry while due keys are left over, like the pacer of a concurrent garbage collector. Pure.

A tick is always short, so that a replica can serve clients and send heartbeats between two of them. To expire
more keys, the leader proposes a *round* of several ticks at once. Later writes queue behind the round in the
log, which slows the writers without rejecting or singling out any write.

A *backlog* begins with a tick that leaves due keys, and ends with one that leaves none. Its age bounds the
delay that it adds to any key, in whichever order ticks take locks, other keys and deferred keys. Three rules
size its rounds:

1. A round has at least one tick, followed by a sleep as long as that took to apply.
2. It also takes two keys for each TTL that was set since the previous round, as far as its time allows. Only
   large batches can set TTLs faster than that, and `throttle.py` slows those.
3. The older the backlog, the larger is the share of the time that its rounds get. This covers TTLs that were
   set long ago, under another leader or in another group.

The third rule does not apply to a *burst*, whose deadlines are so dense that no share would meet them. Clients
would be slow for its whole duration, and its keys would still be late.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PacingOptions:
    """The sizes of ticks and rounds."""

    # The initial limit on keys per tick, and its bounds. Each key takes longer on a busy machine.
    initial_keys: int = 200
    min_keys: int = 50
    max_keys: int = 2000
    # The bounds of the target time for applying a tick. The target is higher if other writes are slow anyway.
    tick_seconds: tuple[float, float] = (0.005, 0.01)
    # A round takes this many keys for each new TTL: one to keep up, and one to shrink the backlog.
    keys_per_new_ttl: int = 2
    # A backlog of this age gets as much time as everything else, and one of twice this age twice as much.
    catch_up_seconds: float = 0.2
    # That ratio grows no further than this, so that clients keep a part of the time.
    max_time_ratio: float = 8.0
    # A backlog's age makes a round at most this long. Every write may wait for one round, even a renewal.
    max_catch_up_round_seconds: float = 0.2
    # No round is longer, unless writes wait longer anyway. The shortest lock is lost if renewals take 0.9 s.
    max_round_seconds: float = 0.4
    # A backlog is a burst if the deadlines of one second take longer than this to expire.
    burst_seconds: float = 4.0


OPTIONS = PacingOptions()


@dataclass(slots=True)
class _Backlog:
    """The progress of the rounds since a tick last left no due keys."""

    first_late_seconds: float  # How late the last key of the first round was.
    age_seconds: float = 0.0
    apply_seconds: float = 0.0  # The time that applying the rounds has taken.
    owed_keys: int = 0  # The keys that new TTLs have earned, and that do not fill a tick yet.

    def is_burst(self, late_seconds: float) -> bool:
        # Whatever part of the age has not made the keys later, the ticks have advanced through the deadlines.
        advanced_seconds = self.age_seconds - (late_seconds - self.first_late_seconds)
        return self.apply_seconds > OPTIONS.burst_seconds * advanced_seconds


class ExpiryPacer:
    """Plans the next round from the outcome of the last one."""

    def __init__(self) -> None:
        self.max_keys = OPTIONS.initial_keys  # The limit of each tick.
        self.ticks = 1
        self.sleep_seconds = 0.0  # The sleep before the next round of a backlog.
        self._backlog: _Backlog | None = None

    @property
    def has_backlog(self) -> bool:
        return self._backlog is not None

    def end_backlog(self) -> None:
        self._backlog = None
        self.ticks = 1
        self.sleep_seconds = 0.0

    def record_full_round(
        self, elapsed_seconds: float, apply_seconds: float, late_seconds: float, new_ttls: int
    ) -> None:
        """Plan the round after one that has left due keys.

        `elapsed_seconds` runs from its proposal to its reply, and includes `apply_seconds`. `late_seconds` is
        how late its last key was. `new_ttls` counts the TTLs that were set since the round before it.
        """
        other_seconds = max(elapsed_seconds - apply_seconds, 0.0)
        tick_seconds = apply_seconds / self.ticks
        key_seconds = tick_seconds / self.max_keys
        self._resize_ticks(tick_seconds, other_seconds)
        next_tick_seconds = key_seconds * self.max_keys

        backlog = self._backlog = self._backlog or _Backlog(late_seconds)
        backlog.age_seconds += self.sleep_seconds + elapsed_seconds
        backlog.apply_seconds += apply_seconds
        backlog.owed_keys += OPTIONS.keys_per_new_ttl * new_ttls
        owed_ticks, backlog.owed_keys = divmod(backlog.owed_keys, self.max_keys)
        ticks = 1 + owed_ticks
        self.sleep_seconds = tick_seconds

        time_ratio = min(backlog.age_seconds / OPTIONS.catch_up_seconds, OPTIONS.max_time_ratio)
        if time_ratio >= 1 and not backlog.is_burst(late_seconds):
            round_seconds = min(time_ratio * other_seconds, OPTIONS.max_catch_up_round_seconds)
            ticks = max(ticks, round(round_seconds / next_tick_seconds))
            self.sleep_seconds = 0.0
        max_ticks = round(max(OPTIONS.max_round_seconds, other_seconds) / next_tick_seconds)
        self.ticks = max(1, min(ticks, max_ticks))

    def _resize_ticks(self, tick_seconds: float, other_seconds: float) -> None:
        """Move the limit on keys towards the target time, by at most a factor of two."""
        min_seconds, max_seconds = OPTIONS.tick_seconds
        target_seconds = min(max(other_seconds / 4, min_seconds), max_seconds)
        change = min(max(target_seconds / tick_seconds, 0.5), 2.0)
        self.max_keys = round(min(max(self.max_keys * change, OPTIONS.min_keys), OPTIONS.max_keys))
