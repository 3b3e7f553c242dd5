"""Rate limiting with a token bucket. Pure: the caller passes the time, from any clock that does not go back."""


class TokenBucket:
    """A token bucket that starts full, gains `rate` tokens per second, and holds up to `burst`.

    `try_take` is the classic algorithm: it takes a token only if one is there.

    `wait` and `take` let the bucket go into debt: as long as any tokens are left, a request gets all that it
    needs. So a request is never split, and may be larger than the bucket. Later requests wait until the debt is
    paid. In any period t, at most `rate` · t + `burst` tokens are taken, plus one request.
    """

    __slots__ = ("_balance", "_refilled_at", "burst", "rate")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        assert rate > 0 and burst >= 0, "the bucket would always be in debt"
        self.rate, self.burst = rate, burst
        self._balance, self._refilled_at = burst, now

    def balance(self, now: float) -> float:
        """Refill the bucket, and return the number of tokens in it. A negative number is a debt."""
        if now > self._refilled_at:
            self._balance = min(self.burst, self._balance + (now - self._refilled_at) * self.rate)
            self._refilled_at = now
        return self._balance

    def try_take(self, now: float) -> bool:
        """Take one token if the bucket holds one. Returns whether it did."""
        taken = self.balance(now) >= 1
        self._balance -= taken
        return taken

    def wait(self, now: float) -> float:
        """The seconds until the debt is paid, or 0 if there is none."""
        return max(0.0, -self.balance(now) / self.rate)

    def take(self, amount: float, now: float) -> None:
        """Take `amount` tokens, going into debt if necessary."""
        self._balance = self.balance(now) - amount
