"""A bounded sample of the keys of a bulk write, which shows how its bytes are distributed. Pure."""

from random import Random

MAX_KEYS = 2048  # At least half as many remain, which gives a group's share within a few percent.


class KeySample:
    """Systematic sampling by size: each of `keys` stands for `step_bytes` of the input, in any order."""

    def __init__(self) -> None:
        self.keys: list[bytes] = []
        self.step_bytes = 64
        self._bytes_to_next = 0.0
        self._rng = Random(0)

    @property
    def total_bytes(self) -> int:
        return len(self.keys) * self.step_bytes

    def add(self, key: bytes, size: float) -> None:
        self._bytes_to_next -= size
        while self._bytes_to_next < 0:
            self.keys.append(key)
            if len(self.keys) > MAX_KEYS:
                self.keys = self.keys[::2]
                self.step_bytes *= 2
            # Equal steps could hit the same prefix each time, in an input whose prefixes alternate.
            self._bytes_to_next += self.step_bytes * self._rng.uniform(0.5, 1.5)
