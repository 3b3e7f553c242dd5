"""A signal handler raises an ordinary exception in a blocking call, as the time limits of Celery and RQ do."""

import signal
import threading

import pytest

from shardkv.client import ShardClerk, TransactionConflict
from shardkv.client._sync import driver
from tests.client.one_group import DONE, MUTE, OneGroup, operations


class TimeLimit(Exception):
    pass


@pytest.mark.parametrize("error", [TimeLimit(), TimeoutError(), TransactionConflict("of another transaction")])
def test_a_function_does_not_run_again_after_a_signal_during_its_commit(error, monkeypatch):
    group, runs = OneGroup(), []
    monkeypatch.setattr(driver, "TcpDialer", lambda **_: group)

    def on_signal(*_):
        raise error

    def interrupt_the_commit(frame):
        group.fate = lambda frame: DONE
        group.gate.clear()  # The caller gets no reply before it has handled the signal.
        assert operations(frame)
        group.arrive(frame)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        clerk._loop.call_later(0.5, group.gate.set)
        return MUTE

    def transfer(tx):
        tx["ada"], tx["bob"] = str(int(tx["ada"]) - 30), str(int(tx["bob"]) + 30)
        runs.append(tx)
        if len(runs) == 1:
            group.fate = interrupt_the_commit

    with ShardClerk(["c:1"]) as clerk:
        clerk.atomic().put("ada", "100").put("bob", "0").commit()
        signal.signal(signal.SIGTERM, on_signal)
        with pytest.raises(type(error)) as raised:
            clerk.transact(transfer)
        assert raised.value is error
        assert (len(runs), clerk.get("bob")) == (1, b"30")
