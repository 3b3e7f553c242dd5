"""The table in docs/guarantees.md says what the model says."""

import re
from itertools import product

import pytest

from shardkv.raft.protocol.space import Space
from tests.check.sources import ROOT
from tests.majority.liveness import long_cells
from tests.majority.liveness.model import Caller, Group, Model, Place
from tests.sim.processes import CONTROLLER

SOURCE, TARGET = 1, 2
GIDS = (CONTROLLER, SOURCE, TARGET)
CLERK = "clerk"


def replicas(gid, count=3):
    """The first one leads."""
    return [f"{gid}-{number}" for number in range(count)]


ALL = [address for gid in GIDS for address in replicas(gid)]
LAST_OF_EACH = [replicas(gid)[-1] for gid in GIDS]


def outcome(down=(), space=None, links=(), is_frozen=False, is_target_new=False, lagging=()):
    """The cells of a row. `space` has the disks that are short of it, and `links` the broken ones."""
    running = {address: (space or {}).get(address, Space.ENOUGH) for address in ALL if address not in down}
    groups = {
        gid: Group([set(replicas(gid))], replicas(gid)[0], not (is_target_new and gid == TARGET), set(lagging))
        for gid in GIDS
    }
    model = Model(groups, running, set(map(frozenset, links)))
    place = Place(SOURCE, TARGET if is_frozen else 0)
    if is_frozen and model.must_unfreeze(place):
        place = Place(SOURCE)
    clerk = Caller(CLERK, set(ALL))
    works = (
        model.can_read(clerk, place),
        model.can_delete(clerk, place),
        model.can_write(clerk, place),
        model.can_read(Caller(CLERK), place),
        model.must_move(SOURCE, TARGET),
    )
    return ["yes" if each else "no" for each in works]


def majority(gid, space):
    return {"space": dict.fromkeys(replicas(gid, 2), space)}


# Each row of the table, with the faults that it describes.
ROWS = {
    "A minority of each group is dead, hung, cut off or out of space.": [
        {"down": LAST_OF_EACH},
        {"links": list(product(LAST_OF_EACH, [CLERK, *ALL]))},
        {"space": dict.fromkeys(LAST_OF_EACH, Space.FULL)},
    ],
    "A link between two replicas is broken.": [
        {"links": [(one, other)]} for one, other in product(ALL, ALL) if one < other
    ],
    "The clerk cannot reach the leader of the key's group.": [{"links": [(CLERK, replicas(SOURCE)[0])]}],
    "The clerk cannot reach the controllers' leader.": [{"links": [(CLERK, replicas(CONTROLLER)[0])]}],
    "A majority of the key's group is LOW on space.": [majority(SOURCE, Space.LOW)],
    "A majority of the key's group is FULL.": [majority(SOURCE, Space.FULL)],
    "The key's group has no majority.": [
        {"down": replicas(SOURCE, 2)},
        {"links": [(one, other) for one, other in product(replicas(SOURCE), repeat=2) if one < other]},
    ],
    "The key's group cannot reach the target at all.": [
        {"links": list(product(replicas(SOURCE), replicas(TARGET)))}
    ],
    "The key's group or the target cannot reach the controllers at all.": [
        {"links": list(product(replicas(gid), replicas(CONTROLLER)))} for gid in (SOURCE, TARGET)
    ],
    "A majority of the target is LOW or FULL.": [majority(TARGET, Space.LOW), majority(TARGET, Space.FULL)],
    "The target has no majority.": [{"down": replicas(TARGET, 2)}],
    "The target loses its majority while the shard is frozen for the end of the move.": [
        {"down": replicas(TARGET, 2), "is_frozen": True}
    ],
    "A majority of the controllers is FULL.": [majority(CONTROLLER, Space.FULL)],
    "The controllers have no majority.": [{"down": replicas(CONTROLLER, 2)}],
}


def table():
    section = (ROOT / "docs/guarantees.md").read_text().split("## Availability")[1].split("\n#")[0]
    _header, _rule, *rows = re.findall(r"^\| (.+) \|$", section, re.MULTILINE)
    return {fault: cells for fault, *cells in (row.split(" | ") for row in rows)}


def test_each_row_has_its_faults():
    assert list(table()) == list(ROWS)


def test_each_row_has_a_long_run():
    assert sorted(table()) == sorted(row for rows in long_cells.ROWS.values() for row in rows)


@pytest.mark.parametrize("row", ROWS)
def test_a_row_says_what_the_model_says(row):
    documented = table()[row]
    for faults in ROWS[row]:
        assert outcome(**faults) == documented, faults


def test_a_new_group_gets_its_first_shard_only_if_the_controllers_can_commit():
    assert outcome(is_target_new=True, **majority(CONTROLLER, Space.LOW))[-1] == "yes"
    assert outcome(is_target_new=True, **majority(CONTROLLER, Space.FULL))[-1] == "no"


@pytest.mark.parametrize("gid", [CONTROLLER, SOURCE])
def test_a_follower_serves_reads_unless_it_is_both_full_and_lagging(gid):
    *others, follower = replicas(gid)

    def new_clerk_reads(space, lagging):
        return outcome(space={follower: space}, links=list(product([CLERK], others)), lagging=lagging)[3]

    assert new_clerk_reads(Space.FULL, lagging=[]) == "yes"
    assert new_clerk_reads(Space.LOW, lagging=[follower]) == "yes"
    assert new_clerk_reads(Space.FULL, lagging=[follower]) == "no"


def test_a_frozen_shard_is_served_again_if_both_groups_can_commit():
    assert outcome(is_frozen=True, **majority(TARGET, Space.LOW))[0] == "yes"
    assert outcome(is_frozen=True, **majority(TARGET, Space.FULL))[0] == "no"
    assert outcome(is_frozen=True, links=list(product(replicas(SOURCE), replicas(TARGET))))[0] == "no"
