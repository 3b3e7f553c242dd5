"""The vote of the clocks, and the encoding of the cluster time in frames."""

import pytest

from shardkv.server.cluster_time.voted_clock import Reading, VotedClock
from shardkv.wire.kv import frames
from shardkv.wire.kv.causality import HAS_TIME, pack_seen_time, pop_log_time, unpack_seen_time, with_log_time
from shardkv.wire.rpc.clock_poll import machine_of

NOW, DAY = 1_700_000_000_000, 86_400_000


class Machine:
    """Its monotonic clock began at the true time `NOW`."""

    def __init__(self, error_ms=0):
        self.error_ms, self.seconds = error_ms, 0
        self.clock = VotedClock(lambda: NOW + 1000 * self.seconds + self.error_ms, lambda: self.seconds)

    def vote(self, *errors_ms, logged_ms=0):
        """Returns the error of the voted time."""
        self.clock.vote([Reading(NOW + each, NOW + each) for each in errors_ms], logged_ms)
        return self.error()

    def error(self):
        return self.clock.now_ms() - NOW - 1000 * self.seconds


@pytest.mark.parametrize("wrong_ms", [DAY, -DAY, 1900])
def test_two_clocks_outvote_a_third(wrong_ms):
    assert Machine(wrong_ms).vote(0, 0) == Machine().vote(0, wrong_ms) == 0


def test_a_clock_with_which_most_agree_is_used_as_it_is():
    assert Machine(30).vote(0, -20) == 30


def test_a_late_reply_does_not_move_the_time():
    machine = Machine()
    machine.clock.vote([Reading(NOW - 1500, NOW + 10)] * 2, 0)
    assert machine.error() == 0


@pytest.mark.parametrize("wrong_ms", [DAY, -DAY])
def test_one_of_two_clocks_does_not_move_the_time(wrong_ms):
    machine = Machine()
    assert machine.vote(0) == machine.vote(wrong_ms) == 0
    machine.error_ms = wrong_ms
    assert machine.vote(0) == 0


def test_small_steps_of_one_of_two_clocks_do_not_add_up():
    machine = Machine()
    machine.vote(0)
    for machine.error_ms in range(90, 1000, 90):
        assert machine.vote(0) == 90


def test_the_first_vote_of_two_clocks_takes_the_earlier_one_unless_the_log_refutes_it():
    assert Machine(DAY).vote(0) == Machine().vote(DAY) == 0
    assert Machine(-DAY).vote(0, logged_ms=NOW - 60_000) == 0


def test_a_step_counts_only_once_other_clocks_have_taken_it_too():
    machine = Machine()
    machine.vote(0, 0)
    machine.seconds, machine.error_ms = 5, DAY
    assert (machine.error(), machine.clock.step_ms()) == (0, DAY)
    machine.clock.abstain()
    assert (machine.error(), machine.clock.step_ms()) == (0, 0)
    assert machine.vote(DAY, DAY) == DAY


def test_the_replicas_of_one_machine_share_a_vote_except_in_a_local_cluster():
    assert machine_of("a:1") == machine_of("a:2") != machine_of("b:1")
    assert machine_of("127.0.0.1:1") != machine_of("127.0.0.1:2")


@pytest.mark.parametrize("now_ms", [NOW, 800 << 31, (800 << 31) + 5])
@pytest.mark.parametrize("ahead_ms", [-11 * DAY, -7, 7, 11 * DAY])
def test_a_time_survives_its_32_bits(now_ms, ahead_ms):
    field = pack_seen_time(now_ms + ahead_ms)
    assert HAS_TIME <= field <= frames.MAX_U32
    assert unpack_seen_time(field, now_ms) == now_ms + ahead_ms
    assert unpack_seen_time(pack_seen_time(0), now_ms) == 0


def test_the_time_in_a_reply_leaves_its_results_alone():
    reply = frames.pack_reply(5, [frames.pack_results(b"\0", [b"vote"])])
    _, plain = frames.unpack_reply(reply)
    clock_ms, timed = frames.unpack_reply(with_log_time(reply, NOW))
    assert (clock_ms, pop_log_time(timed), pop_log_time(plain)) == (5, NOW, 0)
    assert timed == plain
