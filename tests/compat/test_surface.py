"""A program that follows the manual keeps working: nothing leaves the public surface."""

import pytest

import client
import shardkv
from tests.compat import surface

FROM_A_CLUSTER = ("json ", "metric ", "http ", "redis ")


def compare(found: set[str], from_a_cluster: bool) -> None:
    listed = {
        fact
        for fact in surface.LIST.read_text().splitlines()
        if fact.startswith(FROM_A_CLUSTER) == from_a_cluster
    }
    gone = sorted(surface.missing(listed, found))
    assert not gone, "programs rely on this, so bring it back:\n" + "\n".join(gone)
    new = sorted(found - listed)
    assert not new, "run `python -m tests.compat.surface --add` and commit the list:\n" + "\n".join(new)


def test_nothing_that_programs_use_was_removed() -> None:
    compare(surface.static(), from_a_cluster=False)


@pytest.mark.processes
def test_nothing_that_a_cluster_shows_was_removed() -> None:
    compare(surface.running(), from_a_cluster=True)


def test_the_package_client_of_a_checkout_has_the_same_names() -> None:
    names = [name for name in shardkv.__all__ if not name.startswith("_")]
    names = [name for name in names if name not in shardkv._ADMIN_MODULES]
    assert [name for name in names if getattr(client, name, None) is not getattr(shardkv, name)] == []


def test_what_counts_as_a_break() -> None:
    promised = {"f", "f needs exactly: a, b", "f takes a at 1", "cli x --to", "cli x --to is required"}
    assert surface.missing(promised, promised | {"f takes c at 3 default None"}) == set()
    assert surface.missing(promised, promised - {"f takes a at 1"}) == {"f takes a at 1"}

    # What was required may become optional, and nothing else may become required.
    assert surface.missing(promised, promised - {"cli x --to is required"}) == set()
    assert surface.missing({"cli x --to"}, {"cli x --to is required"}) == {"cli x --to"}
    for needed, holds in {"a": True, "nothing": True, "a, b, c": False, "c": False}.items():
        now = promised - {"f needs exactly: a, b"} | {f"f needs exactly: {needed}"}
        assert (surface.missing(promised, now) == set()) == holds
