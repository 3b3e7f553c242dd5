"""Under uvicorn, the dependencies of the manual and the example report success only after the commit."""

import re
import runpy
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection

import pytest

from tests.check.sources import ROOT
from tests.helpers.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.versions]

fastapi = pytest.importorskip("fastapi")
uvicorn = pytest.importorskip("uvicorn")
CALLERS = 4


def blocking_app(clerk, after_read):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/transactions.md").read_text(), re.DOTALL)
    (block,) = (each for each in blocks if "FastAPI()" in each)
    names = {"clerk": clerk}
    exec(compile(block, "transactions.md", "exec", dont_inherit=True), names)
    dependency = fastapi.Depends(names["transaction"], scope="function")

    @names["app"].post("/count/{counter}/{name}")
    def count(counter: str, name: str, tx=dependency):
        tx[f"ticket/{name}"] = str(tx.incr(counter))
        after_read()

    return names["app"]


def async_app(clerk, after_read):
    names = runpy.run_path(str(ROOT / "examples/fastapi_service.py"))
    (dependency,) = names["RequestTransaction"].__metadata__

    @names["app"].post("/count/{counter}/{name}")
    async def count(counter: str, name: str, tx=dependency):
        tx[f"ticket/{name}"] = str(await tx.incr(counter))
        await fastapi.concurrency.run_in_threadpool(after_read)

    return names["app"]


@contextmanager
def serving(app):
    """Yield a function that posts to several paths in parallel, and returns their statuses."""

    def post(path):
        connection = HTTPConnection(*listener.getsockname(), timeout=60)
        try:
            connection.request("POST", path)
            return connection.getresponse().status
        finally:
            connection.close()

    server = uvicorn.Server(uvicorn.Config(app, log_config=None, loop="asyncio", ws="none"))
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(CALLERS) as pool:
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            until(lambda: server.started, seconds=60)
            yield lambda paths: list(pool.map(post, paths))
        finally:
            server.should_exit = True
            thread.join()


@pytest.mark.parametrize("make_app", [blocking_app, async_app])
def test_exactly_the_successful_requests_are_stored(shardkv_clerk, make_app):
    all_have_read = threading.Barrier(CALLERS, timeout=60)
    with serving(make_app(shardkv_clerk, all_have_read.wait)) as post:
        assert post([f"/count/own{number}/own{number}" for number in range(20)]) == [200] * 20
        statuses = post([f"/count/shared/shared{number}" for number in range(CALLERS)])
    assert shardkv_clerk.count(prefix="ticket/own") == 20
    assert sorted(statuses) == [200, 409, 409, 409]
    assert list(shardkv_clerk.scan(prefix="ticket/shared")) == [
        (b"ticket/shared%d" % statuses.index(200), b"1")
    ]


def test_each_ticket_of_the_manual_is_given_out_once(shardkv_clerk):
    with serving(blocking_app(shardkv_clerk, None)) as post:
        statuses = post([f"/tickets/{number}" for number in range(40)])
    tickets = dict(shardkv_clerk.scan(prefix="ticket/"))
    assert statuses == [200 if b"ticket/%d" % number in tickets else 409 for number in range(40)]
    assert sorted(map(int, tickets.values())) == list(range(1, int(shardkv_clerk.get("last-ticket")) + 1))
