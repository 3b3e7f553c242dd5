"""A variant of `asyncio.shield` for a future that several callers await."""

import asyncio


async def shielded[T](work: asyncio.Future[T]) -> T:
    """Await `work` without cancelling it if this caller is cancelled.

    `asyncio.shield` reports a later error of the work as a bug if its caller was
    cancelled. This function does not. It is on a hot path, and runs per read frame.
    """
    finished = asyncio.get_running_loop().create_future()

    def on_done(work: asyncio.Future[T]) -> None:
        if not finished.done():
            finished.set_result(None)
        if not work.cancelled():
            work.exception()  # Mark an error as retrieved, because the caller may never resume.

    work.add_done_callback(on_done)
    await finished
    return work.result()
