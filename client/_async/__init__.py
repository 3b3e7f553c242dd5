"""The driver for asyncio programs, which the API in `client/_async/clerk.py` builds on.

Begin with `driver.py`. A call of the API passes it an operation. The driver gives that a deadline, submits it
to the clerk's core (`client/core/clerk_core.py`) on the caller's event loop, and waits for the result.

    driver.py       connects tasks to the core; `client/_sync/driver.py` does the same for threads
    bindings.py     creates one core for each event loop that uses the clerk, and closes it with that loop
    opening.py      a result that can be awaited, or entered with `async with`
"""
