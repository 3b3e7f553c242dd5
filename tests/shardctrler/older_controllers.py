"""Makes controllers behave as if an earlier release had founded their cluster, or still ran on some of them."""

import contextlib
from unittest import mock

from shardkv.shardctrler.features import LEVEL, MIN_LEVEL
from shardkv.shardctrler.server import ControllerServer
from shardkv.wire.status import ReplicaStatus


@contextlib.contextmanager
def founded_by_an_earlier_release(level=MIN_LEVEL):
    """The cluster's first entry is that of a release with this level. It then rises to the minimum level."""
    initialize = ControllerServer._initialize

    async def as_earlier_release(self):
        self._initial_settings.level = self._initial_settings.founder_level = level
        await initialize(self)

    with mock.patch.object(ControllerServer, "_initialize", as_earlier_release):
        yield


@contextlib.contextmanager
def controllers_supporting(levels):
    """Make the controllers report the levels that this dict has for their ids, whenever they are asked."""
    status = ControllerServer.status

    def patched_status(self, *visibility):
        return status(self, *visibility) | ReplicaStatus(knows_level=levels.get(self.replica.id, LEVEL))

    with mock.patch.object(ControllerServer, "status", patched_status):
        yield
