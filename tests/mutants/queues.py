"""Bugs in work queues."""

import pytest

from shardkv.client._async.queues import AsyncQueue
from shardkv.client.queues import claims, worker
from shardkv.client.queues.claims import ClaimKeepAlive, JobClaim
from shardkv.client.queues.clock import JobClock
from shardkv.client.queues.keys import id_of, stamp_key


def a_claim_ignores_other_claims(patch: pytest.MonkeyPatch) -> None:
    def expect_in(self, transaction) -> None:
        transaction.expect_version(self.job, self.payload_version)

    patch.setattr(worker.Candidate, "expect_in", expect_in)


def a_claim_counts_as_valid_beyond_its_ttl(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JobClaim, "is_valid", property(lambda self: not self.has_ended))


def finishing_ignores_the_stamp(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JobClaim, "expect_in", lambda self, transaction: None)
    patch.setattr(ClaimKeepAlive, "_extend", lambda self, claim, sent_at: None)  # Otherwise rule 3 fails first.
    # Otherwise releasing a finished job leaves a stamp behind, and the run times out before its checks.
    patch.setattr(claims, "release_writes", lambda rng: claims.abandon_writes)


def finishing_expects_the_value_of_the_stamp(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JobClaim, "expect_in", lambda self, atomic: atomic.expect(stamp_key(self.job), self.stamp))


def finishing_leaves_the_job(patch: pytest.MonkeyPatch) -> None:
    finish, finished = claims.finish_writes, set()

    def finish_only_repeats(transaction, claim) -> None:
        if id_of(claim.job) in finished:
            finish(transaction, claim)
        finished.add(id_of(claim.job))

    patch.setattr(claims, "finish_writes", finish_only_repeats)


def a_claim_is_renewed_only_once(patch: pytest.MonkeyPatch) -> None:
    renew, renewed = ClaimKeepAlive._renew, set()

    async def renew_new_claims(self, due) -> None:
        if not renewed.issuperset(due):
            renewed.update(due)
            await renew(self, due)

    patch.setattr(ClaimKeepAlive, "_renew", renew_new_claims)


def a_lone_worker_picks_jobs_at_random(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(worker.Worker, "_spread", property(lambda self: 2.0, lambda self, value: None), raising=False)


def jobs_with_equal_due_times_have_no_order(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(JobClock, "new_id", lambda self, is_delayed: f"{self._rng.getrandbits(80):020x}")


def a_retry_drops_the_job(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(AsyncQueue, "retry", lambda self, job, delay: self.finish(job))
