"""The errors of `bench` keep their reason on the way from a worker, so that the advice fits."""

from collections.abc import Callable
from multiprocessing import Pipe
from unittest import mock

import pytest

from shardkv.client.errors import DeadlineExceeded, ShardKVError, Unavailable, with_reason
from shardkv.wire.calls import Reason
from shardkv_addons.benchmark import workers
from shardkv_addons.benchmark.results import RunResults
from shardkv_ops.admin.errors import UNREACHABLE, explain_error


def fail_before_the_load(error: ShardKVError, pipe) -> None:
    raise error


def fail_during_the_load(error: ShardKVError, pipe) -> float:
    recorder = workers._recorder(mock.Mock(answered_by_group=dict), mock.Mock(insert_span=0), pipe)
    recorder.record_error(error)
    recorder.record_error(DeadlineExceeded("a later error"))
    recorder.finish(0.1)
    return 0.5


@pytest.mark.parametrize("work", [fail_before_the_load, fail_during_the_load])
@pytest.mark.parametrize("reason", [Reason.CERTIFICATE_REJECTED, Reason.OTHER])
def test_a_rejected_certificate_is_no_reason_to_start_a_cluster(monkeypatch, work: Callable, reason) -> None:
    error = with_reason(DeadlineExceeded("in any words"), reason)
    job = mock.Mock(blocking=False, timeout=0.0, plan=mock.Mock(seconds=None))
    monkeypatch.setattr(workers, "_with_tasks", lambda job, number, pipe: work(error, pipe))
    monkeypatch.setattr(workers, "_end_with_parent", lambda: None)
    monkeypatch.setattr(workers, "slow_calls_log", mock.Mock())  # A worker disables this logger for good.
    monkeypatch.setattr(workers, "ELECTION_SECONDS", -1.0)
    ours, theirs = Pipe()
    with ours, theirs, pytest.raises(Unavailable, match="in any words") as failed:
        workers._work(job, 0, theirs)
        workers._collect([ours], RunResults(), mock.Mock(), workers._with_watchdog(job, mock.Mock()))
    message, status = explain_error(failed.value, is_local=True)
    assert status == UNREACHABLE
    assert ("shardkv up" in message) == (reason is Reason.OTHER)
