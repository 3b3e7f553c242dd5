"""The hosts of simulated servers. A simulated process has no secret file, quotas, listeners or CPU."""

from contextlib import contextmanager, nullcontext
from functools import partial
from unittest import mock

from shardkv.server.group import GroupServer
from shardkv.shardctrler import shardctrler_pb2 as pb
from shardkv.shardctrler.client import ControllerClient
from shardkv.wire.security.secret_rotation import reject_rotation
from shardkv.wire.status import ReplicaStatus
from shardkv_ops.observe.collecting.controller_view import ControllerView
from shardkv_ops.process.cluster_wide.preflight import PreflightChecks
from shardkv_ops.process.cluster_wide.users_wait import UsersWait


class SimHost:
    def status(self):
        return ReplicaStatus()

    def throttled(self):
        return []

    async def handle_secret_step(self, payload):
        return await reject_rotation(payload)


class SimGroupHost(SimHost):
    """Implements `GroupHost`."""

    users = None  # It is a `GroupUsers` in a world whose groups fetch the users.

    def users_version(self):
        return self.users.version() if self.users is not None else None

    async def refresh_users(self):
        if self.users is not None:
            await self.users.authorizer.refresh()

    def users_copy(self, may_be_behind=False):
        return self.users.sealed_copy(may_be_behind) if self.users is not None else b""

    def sample_cpu(self):
        return 0, 0, 0


class SimControllerHost(SimHost):
    """Implements `ControllerHost`."""

    server = dialer = None  # These are set in a world whose groups fetch the users.

    _checks = None

    def use_preflight(self, server, dialer, rng):
        """Check admin requests as `ControllerProcess` does. Until then, all are allowed."""
        client = ControllerClient(server.controllers, dialer, rng)
        view = ControllerView(client, dialer, lambda: server.machine.config, server.replica.voters)
        self._checks = PreflightChecks(server, server.outward_dialer, view.overview)

    async def preflight(self, request, draft=None):
        return await self._checks.check(request, draft) if self._checks else ""

    async def wait_for_users(self, request, timeout, groups_timeout):
        if self.server is None:
            return pb.AdminReply()
        return await UsersWait(self.server, self.dialer, timeout).run(groups_timeout)

    def keeping_connected(self, request):
        return nullcontext()

    def archive_status(self):
        return self.status().backups.get("archive")

    async def record_backup(self, payload):
        pass

    def on_node_event(self, event):
        pass

    def on_accounts_current(self):
        pass

    def seal_accounts(self, accounts):
        return accounts

    def unseal_accounts(self, sealed):
        return sealed

    def secrets(self):
        return ()

    async def renew_secret(self):
        return await reject_rotation(b"")


def service_of(server, kind):
    (service,) = [each for each in server.services if isinstance(each, kind)]
    return service


@contextmanager
def group_handler(method, replacement):
    """Replace a handler at all groups' servers, including those that start meanwhile.

    `replacement` gets the real handler, the server and the payload. If it is None, the call is unknown.
    """

    def get_handlers(server):
        handlers = dict(vars(server)["handlers"])
        real = handlers.pop(method)
        if replacement is not None:
            handlers[method] = partial(replacement, real, server)
        return handlers

    def set_handlers(server, handlers):
        vars(server)["handlers"] = handlers

    with mock.patch.object(GroupServer, "handlers", property(get_handlers, set_handlers), create=True):
        yield
