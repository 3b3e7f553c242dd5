"""Discovery of the controllers: the list of their addresses that one process maintains. Pure.

Controllers can be replaced by others at new addresses. All controller clients of a process share one list, so
an update that one of them receives applies to all.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import overload

# The maximum number of addresses that are kept from sources that may be out of date.
MAX_HINTS = 16


class ControllerAddresses(Sequence[str]):
    """A list of the controllers' addresses that follows their membership. Not thread-safe.

    Pass it wherever a sequence of controller addresses is expected, and the receiver shares it.
    """

    def __init__(self, configured: Sequence[str]) -> None:
        """`configured` has the addresses from the command line or the program. Only one must be reachable."""
        assert configured, "the controllers' addresses are missing"
        self.configured = tuple(configured)
        # The voters in the last reply of an up-to-date controller, under the names that they use themselves.
        self.voters: tuple[str, ...] = ()
        self.on_change: Callable[[], None] = lambda: None
        self._current = self.configured
        self._hints: tuple[str, ...] = ()

    @classmethod
    def of(cls, addresses: Sequence[str]) -> ControllerAddresses:
        """The shared list if `addresses` is one, otherwise a new list."""
        return addresses if isinstance(addresses, cls) else cls(addresses)

    @property
    def current(self) -> tuple[str, ...]:
        return self._current

    def with_fallbacks(self) -> tuple[str, ...]:
        """The addresses to try when all current ones have failed.

        They include the configured ones, because controllers that have lost all disks start again there.
        """
        return _unique(self._current, self._hints, self.configured)

    def update(self, voters: Sequence[str], have_moved: bool) -> None:
        """Take the membership that an up-to-date controller has reported.

        While the controllers are at their first addresses, the configured ones stay in the list. They may be
        other names of the same processes, and the only names that work from here.
        """
        self.voters, self._hints = tuple(voters), ()
        current = self.voters if have_moved else _unique(self.configured, voters)
        if current and current != self._current:
            self._current = current
            self.on_change()

    def add_hints(self, addresses: Iterable[str]) -> None:
        """Remember addresses from a source that may be out of date. They never displace the current ones."""
        new = [address for address in addresses if address not in self._current]
        self._hints = _unique(new, self._hints)[:MAX_HINTS]

    def __len__(self) -> int:
        return len(self._current)

    def __iter__(self) -> Iterator[str]:
        return iter(self._current)

    @overload
    def __getitem__(self, index: int) -> str: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[str]: ...

    def __getitem__(self, index: int | slice) -> str | Sequence[str]:
        return self._current[index]

    def __repr__(self) -> str:
        return f"ControllerAddresses({list(self._current)})"


def _unique(*lists: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(address for addresses in lists for address in addresses))
