"""Repeats an attempt until it succeeds. Commands that wait use this, and so does the archiver."""

from collections.abc import Awaitable, Callable

from shardkv.wire.util.backoff import BackoffBounds
from shardkv.wire.util.polling import Polls
from shardkv_ops.admin.errors import UNREACHABLE, Failed

POLL_SECONDS = 0.5


async def retry[T](
    attempt: Callable[[], Awaitable[T]],
    is_temporary: Callable[[Exception], bool],
    seconds: float,
    on_progress: Callable[[str], None],
    advice: str = "",
    backoff: BackoffBounds | None = None,
    describe: Callable[[Exception, float], str] = lambda error, delay: f"waiting: {error}",
) -> T:
    """Repeat an attempt while its error is temporary. After `seconds`, raise Failed with the last reason.

    Each attempt needs a timeout of its own. It is never cancelled, which would lose its reason or its result.
    `describe` makes the line for `on_progress` from an error and the delay that follows it.
    """
    polls = Polls(seconds - POLL_SECONDS, backoff or POLL_SECONDS)
    async for delay in polls:
        try:
            return await attempt()
        except Exception as error:
            if not is_temporary(error):
                raise
            reason = str(error)
            if not polls.has_expired:
                on_progress(describe(error, delay))
    ending = advice or f"The wait has ended after {seconds:g} s"
    raise Failed(f"{reason}. {ending}", UNREACHABLE)
