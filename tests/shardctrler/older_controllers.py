"""Makes controllers behave as if an earlier release had founded their cluster."""

from __future__ import annotations

import contextlib
from unittest import mock

from shardkv.shardctrler import server
from shardkv.shardctrler.server import ControllerServer

UNMARKED = 1 << 63


def founded_by_an_earlier_release():
    """That release has left its new cluster at the automatic level."""
    initialize = ControllerServer._initialize

    async def without_founder_level(self):
        self._initial_settings.ClearField("founder_level")
        await initialize(self)

    return mock.patch.object(ControllerServer, "_initialize", without_founder_level)


@contextlib.contextmanager
def once_old(patched_status):
    """Controllers that began with level 0, as an older version had it, and that `patched_status` describes."""
    begin = server.ControllerServer.__init__

    def old(self, *arguments, **options):
        begin(self, *arguments, **options)
        self._initial_settings.level = 0

    with (
        mock.patch.object(server.ControllerServer, "__init__", old),
        mock.patch.object(server.ControllerServer, "status", patched_status),
    ):
        yield
