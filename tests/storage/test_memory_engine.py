"""The in-memory engine's reports, split keys and views."""

from random import Random
from unittest.mock import Mock

import pytest

from shardkv.storage.engine import ViewGone
from shardkv.storage.memory import MemoryEngine
from tests.sim.environment.disk import SimDisk
from tests.storage.rocks_files import META


@pytest.fixture
def engine():
    engine = MemoryEngine(SimDisk(Random(1)).open())
    engine.write([], {b"b": b"old", b"c": b"old"}, META)
    return engine


def test_only_the_deletion_of_a_present_key_is_reported(engine):
    engine.on_deleted = Mock()
    engine.write([], {b"b": None, b"absent": None}, META)
    engine.on_deleted.assert_called_once_with(b"b", 1, 4)


def test_a_middle_key_lies_strictly_inside_its_range(engine):
    assert engine.middle_key(b"b", b"c") is None
    assert engine.middle_key(b"b", b"c\0") == b"c"


def test_a_closed_view_cannot_be_read_backwards(engine):
    view = engine.view()
    view.close()
    with pytest.raises(ViewGone):
        next(view.scan_back(b"z"))
