"""Runs an asynchronous test on a real event loop."""

import asyncio
from functools import wraps


def on_a_real_loop(test):
    @wraps(test)
    def run(**fixtures):
        asyncio.run(test(**fixtures))

    return run
