"""Objects that an earlier release has pickled still load."""

from __future__ import annotations

import pickle
import sys

import pytest

from shardkv import Change, Reset
from tests.compat.releases import code_of, run_with

pytestmark = pytest.mark.processes

PICKLE_EVENTS = """
import pickle
from shardkv.client.watching import Change, Reset, Told
from shardkv.wire.watches import Part, Place

before, after = (Part(((b"a", b"b"),), Place(1, entry, 2), 1) for entry in (5, 7))
told = Told("cluster", (b"a", b"b"), (), before, (after,), after.place, (6, 7, 7))
events = [Reset(b"a", b"b", told, 0), Change(b"a1", b"v", told, 1), Change(b"a2", None, told, 2)]
print(pickle.dumps((events, [event.token for event in events])).hex())
"""


@pytest.mark.parametrize("release", ["0.3", "0.4"])
def test_watch_events_keep_their_fields_and_tokens(
    release: str, tmp_path_factory: pytest.TempPathFactory
) -> None:
    done = run_with(code_of(release, tmp_path_factory), [sys.executable, "-P", "-c", PICKLE_EVENTS])
    assert done.returncode == 0, done.stderr
    events, tokens = pickle.loads(bytes.fromhex(done.stdout))
    assert events == [Reset(b"a", b"b", None, 0), Change(b"a1", b"v", None, 0), Change(b"a2", None, None, 0)]
    assert [event.token for event in events] == tokens and events[2].is_deleted
    assert [event.token for event in pickle.loads(pickle.dumps(events))] == tokens
