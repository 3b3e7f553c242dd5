"""The life of a read barrier, without a replica (`raft/read_barriers.py`)."""

from unittest import mock

import pytest

from shardkv.raft.errors import Busy, NotLeader, Stopped
from shardkv.raft.read_barriers import ReadBarriers
from tests.sim.environment.virtual_time import in_virtual_time


def request(reads: ReadBarriers, read_index: int | None = None):
    numbers = []
    reads.request(numbers.append, ready_count=0)
    if read_index is not None:
        reads.release(applied=0, confirmed=[(*numbers, read_index)])
    return reads.newest


@in_virtual_time
async def test_a_barrier_ends_once_its_read_index_is_applied():
    reads = ReadBarriers()
    barriers = [request(reads, 5), request(reads, 6), request(reads)]
    reads.release(5)
    assert [barrier.done() for barrier in barriers] == [True, False, False]
    assert reads.waiting == 2


@in_virtual_time
async def test_a_barrier_whose_read_index_is_applied_already_ends_when_it_is_confirmed():
    reads = ReadBarriers()
    barriers = [request(reads), request(reads)]
    reads.release(applied=5, confirmed=[(1, 5), (2, 6)])
    assert [barrier.done() for barrier in barriers] == [True, False]


@in_virtual_time
async def test_a_request_that_the_core_rejects_leaves_no_barrier_to_share():
    reads = ReadBarriers()
    with pytest.raises(Busy):
        reads.request(mock.Mock(side_effect=Busy("too many reads")), ready_count=0)
    assert reads.waiting == 0 and reads.ready_count != 0


@in_virtual_time
async def test_a_failed_barrier_stays_registered_until_the_core_has_answered_it():
    reads, error = ReadBarriers(), NotLeader(2)
    barriers = [request(reads), request(reads, 5)]
    reads.fail_all(error)
    assert [barrier.exception() for barrier in barriers] == [error, error]
    assert reads.waiting == 1
    reads.fail([1], NotLeader(3))
    assert reads.waiting == 0


@in_virtual_time
async def test_a_stop_fails_and_forgets_all_barriers():
    reads, error = ReadBarriers(), Stopped("this replica has stopped")
    barriers = [request(reads), request(reads, 5)]
    reads.stop(error)
    assert [barrier.exception() for barrier in barriers] == [error, error]
    assert reads.waiting == 0
