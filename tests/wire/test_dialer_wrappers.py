"""Each wrapper of a dialer forwards each optional member, or names it as dropped (`_optional_members.py`)."""

import ast
import asyncio
import re
from functools import cache
from types import SimpleNamespace
from unittest import mock

import pytest

from shardkv.admin.founding import _LimitedDialer
from shardkv.gateway.bulk_frames import BulkDialer
from shardkv.gateway.clerks import BorrowedDialer
from shardkv.gateway.local_dialer import LocalDialer
from shardkv.node.supervisor import _DenialAsFailure
from shardkv.raft.relay.dialer import RelayingDialer
from shardkv.wire.calls import Unreachable, ok_reply
from shardkv.wire.rpc import _optional_members as optional
from shardkv.wire.rpc.dialer import TcpDialer
from shardkv.wire.rpc.resolver import Resolver
from tests.check.sources import ROOT
from tests.sim.loop import run

ADDRESS = "g:1"
CALL = (ADDRESS, "kv.read", b"", 1.0, lambda reply: None)
_header, *MEMBERS = re.findall(r"(?m)^ *(\w+) {3,}\w", optional.__doc__)

# For each wrapper: how to create it, and the members that it drops, with the reasons.
WRAPPERS = {
    "RelayingDialer": (
        lambda inner: RelayingDialer(None, inner, ()),
        {
            "start_call start_bulk_call": "Calls must pass through `call`, which chooses the route.",
            "withdraw_unsent cluster open_blocking has_real_time": "Only clerks use them.",
            "lookup_seconds": "Only commands set it.",
        },
    ),
    "_DenialAsFailure": (
        _DenialAsFailure,
        {
            "start_call start_bulk_call": "Replies must pass through `call`, which checks them.",
            "withdraw_unsent cluster open_blocking has_real_time": "Only clerks use them.",
            "lookup_seconds": "Only commands set it.",
            "confirm_group adopt_founding disconnect_if_idle": "No call of a node's agent uses them.",
        },
    ),
    "BorrowedDialer": (
        BorrowedDialer,
        {
            "start_call": "The fallback only costs a task, and a gateway forwards its frames with `call`.",
            "withdraw_unsent": "It would fail the waiting calls of the dialer's owner too.",
            "adopt_founding cluster disconnect_if_idle": "The owner manages the cluster id and connections.",
            "lookup_seconds open_blocking": "A gateway is neither a command nor a blocking caller.",
            "has_real_time": "The wall clock is only a hint to the gateway's clerk.",
        },
    ),
    "LocalDialer": (
        lambda inner: LocalDialer("ann", inner, list, None, None, inner),
        {
            "start_call": "Calls must pass through `call`, which may serve them in this process.",
            "withdraw_unsent rtt is_connected seconds_since_transfer candidates": (
                "The address alone does not say which of two dialers a call takes, if any."
            ),
            "adopt_founding cluster disconnect_if_idle": "The process manages the cluster id and connections.",
            "lookup_seconds open_blocking": "A gateway is neither a command nor a blocking caller.",
            "has_real_time": "The wall clock is only a hint to the gateway's clerk.",
        },
    ),
    "BulkDialer": (
        BulkDialer,
        {
            "start_call withdraw_unsent rtt is_connected seconds_since_transfer candidates resolver cluster "
            "lookup_seconds confirm_group adopt_founding open_blocking disconnect_if_idle has_real_time": (
                "Its users take only `call` from it, and keep the wrapped dialer for the rest."
            ),
        },
    ),
    "_LimitedDialer": (
        lambda inner: _LimitedDialer(inner, 1.0),
        {
            "start_call start_bulk_call": "Calls must pass through `call`, which limits their time.",
            "withdraw_unsent rtt is_connected seconds_since_transfer lookup_seconds confirm_group "
            "adopt_founding cluster open_blocking disconnect_if_idle has_real_time": (
                "Founding a cluster makes plain calls with fixed timeouts, which use none of them."
            ),
        },
    ),
}
# These dialers open their connections themselves.
NOT_WRAPPERS = {"Dialer", "NoticeDialer", "TcpDialer"}


class Complete:
    """A dialer with every optional member, whose methods record their calls."""

    has_real_time = True

    def __init__(self):
        for member in MEMBERS:
            setattr(self, member, mock.Mock(return_value=1))
        self.resolver, self.lookup_seconds, self.cluster = mock.Mock(spec=Resolver), 3.0, ""

    async def call(self, address, method, payload, timeout):
        return ok_reply(b"")


async def members_that_reach(inner, dialer):
    """Use every accessor on `dialer`, and return the members of `inner` that this has reached."""
    optional.start_call_of(dialer)(*CALL)
    optional.start_bulk_call_of(dialer)(*CALL)
    await asyncio.sleep(0.01)  # The fallbacks call in tasks.
    optional.withdraw_unsent_of(dialer)(ADDRESS)
    optional.rtt_lookup_of(dialer)(ADDRESS)
    optional.is_connected(dialer, ADDRESS)
    optional.seconds_since_transfer(dialer, ADDRESS)
    optional.candidates_of(dialer, ADDRESS)
    optional.confirm_group(dialer, [ADDRESS], 1)
    optional.adopt_founding_of(dialer)(ADDRESS)
    optional.set_cluster(dialer, "ours")
    if optional.can_open_blocking(dialer):
        dialer.open_blocking(ADDRESS)
    if disconnect := optional.disconnect_if_idle_of(dialer):
        disconnect(ADDRESS)
    attributes = {
        "resolver": optional.resolver_of(dialer) is inner.resolver,
        "lookup_seconds": optional.lookup_seconds_of(dialer) == inner.lookup_seconds,
        "cluster": inner.cluster == "ours",
        "has_real_time": optional.has_real_time(dialer),
    }
    return {
        each for each in MEMBERS if (attributes[each] if each in attributes else getattr(inner, each).called)
    }


def forwarded_by(wrap):
    inner = Complete()
    return run(members_that_reach(inner, wrap(inner)))


def test_the_table_lists_the_members_that_the_accessors_use():
    source = (ROOT / "wire/rpc/_optional_members.py").read_text()
    used = re.findall(r'attr\(\S*dialer\S* "(\w+)"', source) + re.findall(r"\bdialer\.(\w+)", source)
    assert set(used) - {"call"} == set(MEMBERS) == forwarded_by(lambda inner: inner)
    assert set(MEMBERS) <= set(dir(TcpDialer()))


@pytest.mark.parametrize("name", WRAPPERS)
def test_a_wrapper_forwards_each_member_or_names_it_as_dropped(name):
    wrap, reasons = WRAPPERS[name]
    dropped = " ".join(reasons).split()
    assert sorted(dropped) == sorted(set(MEMBERS) - forwarded_by(wrap))


@cache
def sources_with_dialers():
    """The text of each source file that mentions a dialer. `rglob` does not follow the links in `shardkv/`."""
    folders = ("wire", "raft", "shardctrler", "client", "shardkv")
    texts = {path: path.read_text() for folder in folders for path in (ROOT / folder).rglob("*.py")}
    return {path: text for path, text in texts.items() if "dialer" in text.lower()}


def is_dialer(definition):
    """Whether a class has the `call` of a dialer, as a method or an attribute, or inherits from a dialer."""
    for node in ast.walk(definition):
        if isinstance(node, ast.AsyncFunctionDef | ast.FunctionDef) and node.name == "call":
            if [each.arg for each in node.args.args][1:] == ["address", "method", "payload", "timeout"]:
                return True
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and node.attr == "call":
            return True
    return any(ast.unparse(base) in {*WRAPPERS, *NOT_WRAPPERS} for base in definition.bases)


def test_every_dialer_of_the_source_is_listed():
    texts = [
        text for text in sources_with_dialers().values() if re.search(r"def call\(|\.call\b[ :]|Dialer\)", text)
    ]
    nodes = [node for text in texts for node in ast.walk(ast.parse(text))]
    found = {node.name for node in nodes if isinstance(node, ast.ClassDef) and is_dialer(node)}
    assert found == {*WRAPPERS, *NOT_WRAPPERS}


def test_only_the_accessors_probe_a_dialer():
    # An assertion only states the type of a dialer that the code has created itself.
    probe = re.compile(r"(hasattr|getattr|(?<!assert )isinstance)\([\w.]*dialer,|isinstance\(\w+, \w*Dialer\b")
    assert [path.name for path, text in sources_with_dialers().items() if probe.search(text)] == [
        "_optional_members.py"
    ]


@pytest.mark.parametrize(
    "outcome", [b"reply", Unreachable("no reply", was_sent=True), asyncio.CancelledError()]
)
def test_without_start_call_a_task_reports_its_outcome_and_a_cancellation_as_a_lost_reply(outcome):
    async def main():
        dialer, results, errors = SimpleNamespace(call=mock.AsyncMock(side_effect=[outcome])), [], []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        optional.start_call_of(dialer)(*CALL[:-1], results.append)
        await asyncio.sleep(1)
        (result,) = results
        assert not errors
        if isinstance(outcome, asyncio.CancelledError):
            assert isinstance(result, Unreachable) and result.was_sent
        else:
            assert result is outcome

    run(main())


def test_a_dialer_with_only_one_of_the_two_observing_members_counts_as_connected():
    assert optional.is_connected(SimpleNamespace(is_connected=lambda address: False), ADDRESS)
