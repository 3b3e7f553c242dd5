"""Logs in with a node's certificate, as the commands that manage nodes do."""

from contextlib import suppress

from shardkv.shardctrler.nodes.constants import SUPERVISORS
from shardkv.wire.security.auth import Credentials, Login, Member, NodeLogin, node_names_in
from shardkv.wire.security.secrets import Secrets
from shardkv_ops.cli.shared.options import find_login, find_tls


def node_login() -> Credentials:
    """Return the login of a supervisor if the certificate is a node's, unless the options name a user."""
    login, tls = find_login(), find_tls()
    if tls is not None and not isinstance(login, Login):
        with suppress(ImportError):  # Without the package cryptography, this machine is no node.
            for name in node_names_in(tls.shown()):
                if name.group is None:
                    return NodeLogin(Member(name.cluster, SUPERVISORS, 1), Secrets())
    return login
