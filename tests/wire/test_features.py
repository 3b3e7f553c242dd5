"""The table of feature levels agrees with the released versions and with the manual."""

import re

from shardkv.shardctrler import features as controller_features
from shardkv.wire.kv import frames
from shardkv.wire.kv.features import FRAME_VERSIONS, LEVEL, MIN_LEVEL, RELEASE_LEVELS, Feature
from shardkv_ops.process.serving.version_check import PREVIOUS_RELEASE
from tests.check.sources import ROOT


def test_the_manual_lists_each_level_above_the_minimum_level_with_its_release():
    section = (ROOT / "docs/internals/formats.md").read_text().partition("## Levels")[2].partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| groups: (\d+) \| (\d+\.\d+) \|", section)
    documented = [(int(level), release) for level, release in rows]
    assert documented == sorted({(each.level, each.release) for each in Feature if each.level > MIN_LEVEL})


def test_released_levels_keep_their_meaning():
    assert RELEASE_LEVELS.items() >= {"0.3": 2, "0.4": 3, "0.5": 4, "0.7": 5}.items()
    assert FRAME_VERSIONS[:5] == (3, 4, 4, 5, 5)


def test_levels_ascend_without_gaps_to_the_newest_frame_version():
    levels = [feature.level for feature in Feature]
    assert levels == sorted(levels) and set(levels) == set(range(1, LEVEL + 1))
    assert all(FRAME_VERSIONS[feature.level] == feature.frame_version for feature in Feature)
    assert FRAME_VERSIONS[LEVEL] == frames.VERSION


def test_a_new_level_of_the_groups_has_one_of_the_controllers():
    """Otherwise a group that joins during an upgrade would begin at the new level, and prevent a rollback."""
    assert LEVEL == MIN_LEVEL or controller_features.LEVEL > controller_features.MIN_LEVEL


def test_the_minimum_level_is_the_level_of_the_previous_release():
    assert RELEASE_LEVELS[".".join(map(str, PREVIOUS_RELEASE))] == MIN_LEVEL
    assert FRAME_VERSIONS[MIN_LEVEL] == frames.VERSION, "the write path must postpone newer frames with NOT_YET"
