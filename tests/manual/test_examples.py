"""The programs in examples/ work on a real cluster, and pyright and jedi understand the client's types."""

import json
import runpy
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path

import pytest

from shardkv import ShardClerk
from shardkv.testing import ThrowawayCluster
from shardkv_ops.local.ports import free_port_base
from tests.check.sources import MANUAL, ROOT
from tests.helpers.redis_proxy import redis_proxy, wait_until_listening
from tests.helpers.waiting import until

EXAMPLES = MANUAL / "examples"
SERVICE = EXAMPLES / "fastapi_service.py"
JEDI_PROGRAM = """
import sys
import jedi

jedi.settings.cache_directory = sys.argv[1]
for name in ("ShardClerk", "AsyncShardClerk"):
    source = f"from shardkv import {name}; {name}([]).put("
    script = jedi.Script(source, project=jedi.Project("."), environment=jedi.InterpreterEnvironment())
    (definition,) = script.infer(1, source.index(";") - 1)
    (constructor,), (put,) = script.get_signatures(1, source.index("[")), script.get_signatures()
    print(definition.name, constructor.params[0].name, put.params[0].name)
"""
# Each line with the comment `# wrong` must be an error, and no other line may be.
TYPED_PROGRAM = """
from datetime import timedelta
from typing import Any, assert_type

import shardkv
from shardkv import JSON, TEXT, Atomic, Change, Entry, Limits, Namespace, Reset, ShardClerk, Transaction
from shardkv import ShardClerc as ShardClerc  # wrong

class Numbers:
    def encode(self, value: float) -> str:
        return repr(value)

    def decode(self, data: bytes) -> float:
        return float(data)

def use(clerk: ShardClerk, tx: Transaction, atomic: Atomic) -> None:
    shardkv.Transation  # wrong
    assert_type(clerk.limits(), Limits)
    assert_type(clerk.get_entry("k"), Entry | None)
    assert_type(clerk.namespace(b"raw/"), Namespace[bytes, bytes])
    assert_type(clerk.namespace("any/", codec=JSON), Namespace[str, Any])
    names, prices = clerk.namespace("names/", codec=TEXT), clerk.namespace("prices/", codec=Numbers())
    names.put("k", "v", ttl=timedelta(hours=1))
    tx.put("k", "v", ttl=timedelta(hours=1))
    names.put("k", 1)  # wrong
    assert_type(prices.get("k"), float | None)
    assert_type(names.get("k", ""), str)
    assert_type(prices.pop("k"), float | None)
    assert_type(prices.pop("k", 0.0), float)
    assert_type(clerk.pop("k"), bytes | None)
    assert_type(clerk.pop("k", b""), bytes)
    assert_type(prices.get_entry("k"), Entry[float] | None)
    assert_type(list(prices.scan()), list[tuple[str, float]])
    assert_type(list(prices.scan(keys_only=True)), list[str])
    assert_type(prices.within(tx)["k"], float)
    prices.within(atomic).put("k", "cheap")  # wrong
    assert_type(prices.mirror()["k"], float)
    assert_type(prices.watch().next(), Change[str, float] | Reset[str])
    assert_type(clerk.mirror("a/")["a/1"], bytes)
    with prices.batch() as batch:
        batch.put("k", 1.5)
        batch.put("k", "cheap")  # wrong
"""


def run(name: str, *arguments: str) -> str:
    """Run an example to its end, and return its output."""
    return subprocess.check_output([sys.executable, EXAMPLES / name, *arguments], text=True)


@contextmanager
def running(name: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, EXAMPLES / name, *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def next_line(process: subprocess.Popen[str], start: str) -> str:
    """Wait for a line of output that begins with `start`."""
    return next(line for line in process.stdout if line.startswith(start))


@pytest.mark.processes
def test_every_report_of_the_bank_has_the_same_total(shardkv_clerk: ShardClerk) -> None:
    *reports, last = run("bank.py").splitlines()
    assert {report.partition(",")[0] for report in reports} == {"total 10000 in 100 accounts"}
    assert int(last.removeprefix("transfers accepted: ")) > 500
    balances = [int(value) for _, value in shardkv_clerk.scan(prefix="account/")]
    assert sum(balances) == 10_000 and 0 <= min(balances) < 100


@pytest.mark.processes
def test_the_pool_takes_over_a_job_that_another_worker_has_left(shardkv_clerk: ShardClerk) -> None:
    run("job_queue.py", "add", "10", "100", "1000")
    queue = shardkv_clerk.queue("primes")
    held = queue.take()
    with running("job_queue.py", "work") as pool:
        try:
            until(lambda: shardkv_clerk.count(prefix="result/") == 2, seconds=120)
            assert pool.poll() is None and held[0].held
        finally:
            queue.close()
        assert pool.communicate()[0] == "jobs done: 3\n"
    results = {value for _, value in shardkv_clerk.scan(prefix="result/")}
    assert results == {b"4 primes below 10", b"25 primes below 100", b"168 primes below 1000"}


@pytest.mark.processes
def test_a_job_that_fails_or_was_lost_stores_no_result(shardkv_clerk: ShardClerk) -> None:
    clerk, example = shardkv_clerk, runpy.run_path(str(EXAMPLES / "job_queue.py"))
    queue = example["open_queue"](clerk)
    queue.put("not a number")
    while jobs := queue.take(wait=0):
        assert not example["do_job"](clerk, queue, jobs[0], example["count_primes"])
    assert [job.payload for job in queue.buried()] == ["not a number"]
    queue.put("paint")
    assert not example["do_job"](clerk, queue, queue.take()[0], lambda _: str(clerk.delete_prefix("primes/")))
    assert clerk.count(prefix="result/") == 0


@pytest.mark.processes
def test_a_candidate_takes_over_from_a_killed_leader(shardkv_clerk: ShardClerk) -> None:
    def fence(candidate: subprocess.Popen[str], name: str) -> int:
        return int(next_line(candidate, f"{name} leads").split()[-1])

    with running("leader_election.py", "ada") as ada:
        first = fence(ada, "ada")
        shardkv_clerk.delete("scheduler/leader")  # A leader whose lock is broken runs again.
        second = fence(ada, "ada")
        with running("leader_election.py", "bob") as bob:
            next_line(bob, "bob is a candidate")
            assert shardkv_clerk.holder("scheduler/leader").text == "ada"
            ada.kill()
            assert first < second < fence(bob, "bob")
            until(lambda: shardkv_clerk.get("scheduler/last-run", b"").startswith(b"bob"), seconds=120)


@pytest.mark.processes
def test_live_configuration_follows_a_put_and_a_delete(shardkv_clerk: ShardClerk) -> None:
    with running("live_config.py") as program:
        assert next_line(program, "") == "Hello, world!\n"
        shardkv_clerk.put("config/greeting", "Bonjour")
        assert next_line(program, "Bonjour") == "Bonjour, world!\n"
        shardkv_clerk.delete("config/greeting")
        assert next_line(program, "Hello") == "Hello, world!\n"


@pytest.mark.processes
def test_the_cache_loads_once_per_ttl(shardkv_clerk: ShardClerk) -> None:
    served = "20 callers got {b'<h1>Welcome</h1>'}\n"
    assert [run("cache.py"), run("cache.py")] == ["loading page/home\n" + served, served]
    assert 0 < shardkv_clerk.ttl("page/home") <= 60


@pytest.mark.processes
@pytest.mark.versions
def test_a_django_session_survives_a_restart(
    shardkv_cluster: ThrowawayCluster, shardkv_clerk: ShardClerk, monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("django")
    browser = pytest.importorskip("httpx").Client(trust_env=False, timeout=30)

    @contextmanager
    def site() -> Iterator[str]:
        port = free_port_base(1)
        with running("django_sessions.py", "runserver", "--noreload", str(port)) as server:
            wait_until_listening(server, port)
            yield f"http://127.0.0.1:{port}/"

    with browser, redis_proxy(shardkv_cluster) as proxy:
        monkeypatch.setenv("REDIS_URL", proxy)
        with site() as url:
            assert [browser.get(url).json()["visits"] for _ in range(2)] == [1, 2]
        ((_, ttl),) = shardkv_clerk.ttls(prefix="redis/0/")
        assert 3500 < ttl <= 3600
        with site() as url:
            assert browser.get(url).json() == {"visits": 3}
            assert browser.get(url + "forget").json() == {"visits": 0}
        assert shardkv_clerk.count(prefix="redis/0/") == 0


@pytest.mark.processes
@pytest.mark.versions
def test_the_fastapi_example_stores_and_lists_users(shardkv_clerk: ShardClerk) -> None:
    """Outside a `with` block, the test client runs each request on a new event loop."""
    client = pytest.importorskip("fastapi.testclient").TestClient(runpy.run_path(str(SERVICE))["app"])

    def put(user_id: str, email: str) -> int:
        return client.put(f"/users/{user_id}", json={"name": user_id.title(), "email": email}).status_code

    with client:
        assert {put(name, f"{name}@example.com") for name in ("ada", "bob", "eve", "zoë", "max")} == {204}
        assert put("eve", "ada@example.com") == 409 and put("eve", "") == 422
        assert put("eve", "eve@example.com") == put("ada", "new@example.com") == 204
        assert client.get("/emails/ada@example.com").status_code == 404
        assert [client.delete("/users/bob").status_code for _ in range(2)] == [204, 404]
        assert client.get("/users/bob").status_code == 404
    ada = {"name": "Ada", "email": "new@example.com"}
    assert client.get("/emails/new@example.com").json() == {"ada": ada}
    assert client.get("/users/ada").json() == json.loads(shardkv_clerk.get("users/ada", b"")) == ada
    first = client.get("/users", params={"limit": 3}).json()
    second = client.get("/users", params={"limit": 3, "after": first["next"]}).json()
    assert (list(first["users"]), list(second["users"]), second["next"]) == (
        ["ada", "eve", "max"],
        ["zoë"],
        None,
    )
    assert shardkv_clerk.count(prefix="emails/") == 4


@pytest.mark.processes
@pytest.mark.skipif(find_spec("pyright") is None, reason="the extra [dev] is not installed")
def test_strict_pyright_accepts_the_service_and_finds_mistakes(tmp_path: Path) -> None:
    shutil.copy(SERVICE, tmp_path)
    (tmp_path / "program.py").write_text(TYPED_PROGRAM)
    settings = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    # The package contains the checker, and its extra [nodejs] the runtime. With --outputjson, it does not look
    # for a newer release, so nothing is downloaded.
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert done.stdout, done.stderr
    report = json.loads(done.stdout)
    found = {(Path(item["file"]).name, item["range"]["start"]["line"]) for item in report["generalDiagnostics"]}
    wrong = {
        ("program.py", number) for number, line in enumerate(TYPED_PROGRAM.split("\n")) if "# wrong" in line
    }
    assert report["summary"]["filesAnalyzed"] >= 2 and found == wrong, done.stdout


@pytest.mark.processes
@pytest.mark.skipif(find_spec("jedi") is None, reason="the extra [dev] is not installed")
def test_jedi_finds_definitions_and_signatures(tmp_path: Path) -> None:
    """As in an editor, jedi runs in a process that has not imported shardkv."""
    command = [sys.executable, "-c", JEDI_PROGRAM, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=100)
    expected = ["ShardClerk controllers key", "AsyncShardClerk controllers key"]
    assert done.stdout.splitlines() == expected, done.stderr


@pytest.mark.processes
@pytest.mark.usefixtures("shardkv_clerk")
def test_an_old_etag_matches_neither_a_changed_page_nor_a_new_one() -> None:
    with running("etag_service.py", "0") as service:
        port = int(next_line(service, "listening").split()[-1])

        def request(method: str, headers: dict[str, str], body: str | None = None) -> tuple[int, str, bytes]:
            with closing(HTTPConnection("127.0.0.1", port)) as connection:
                connection.request(method, "/readme", body, headers)
                response = connection.getresponse()
                return response.status, response.getheader("ETag"), response.read()

        assert (request("GET", {})[0], request("PUT", {}, "a")[0]) == (404, 428)
        status, first, _ = request("PUT", {"If-None-Match": "*"}, "a")
        assert status == 201 and request("GET", {}) == (200, first, b"a")
        (won, second, _), (lost, _, _) = (request("PUT", {"If-Match": first}, text) for text in "bc")
        assert (won, lost) == (200, 412)
        assert [request("DELETE", {"If-Match": tag})[0] for tag in (first, second)] == [412, 200]
        assert request("PUT", {"If-None-Match": "*"}, "b")[0] == 201
        assert request("PUT", {"If-Match": second}, "d")[0] == 412


@pytest.mark.processes
def test_the_index_resumes_where_it_was_killed(shardkv_clerk: ShardClerk, tmp_path: Path) -> None:
    path = str(tmp_path / "index.db")
    shardkv_clerk.put("doc/a", "1")
    with running("sqlite_index.py", path) as index:
        next_line(index, "indexed a")
        shardkv_clerk.put("doc/b", "2")
        next_line(index, "indexed b")
    shardkv_clerk.delete("doc/a")
    shardkv_clerk.put("doc/c", "3")
    with running("sqlite_index.py", path) as index:
        assert [next_line(index, "") for _ in range(2)] == ["indexed a\n", "indexed c\n"]
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("SELECT key, text FROM docs ORDER BY key").fetchall() == [("b", "2"), ("c", "3")]
