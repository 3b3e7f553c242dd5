"""The Python blocks of each page run as printed and in order, on a real cluster. So do the calls of
docs/guide/grpc.md.

A page starts with an empty cluster and no names. Only the addresses of `make up` are replaced. An expression
must have the value that the comment behind it shows.
"""

import ast
import json
import re
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import json_format, message_factory

from shardkv import ClerkClosed, ShardClerk, kv_pb2, kv_pb2_grpc
from shardkv.testing import ThrowawayCluster
from tests.check.sources import MANUAL, page_named
from tests.helpers.redis_proxy import redis_proxy
from tests.helpers.waiting import until

pytestmark = pytest.mark.versions

DOCS = MANUAL / "docs"
GRPCURL = re.compile(
    r"^\$ grpcurl -plaintext -d '([^']+)'[\s\\]+\S+ shardkv\.shardkv\.KV/(\w+)\n(\{\n.*?^\})", re.M | re.S
)
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
EVENT = re.compile(r"[A-Z]\w+\(.*\)")  # A comment such as `Reset(start=…)` shows a repr.
# tests/manual/test_tutorial.py runs the tutorial, tests/manual/test_groups.py the page on groups,
# tests/ops/cli/test_tour.py the README, and tests/ops/node/test_guide.py the gRPC client. Generated pages show
# signatures, and the tour of the source shows excerpts.
PAGES = [
    page
    for page in sorted(DOCS.rglob("*.md"))
    if page.name not in ("tutorial.md", "groups.md", "grpc.md")
    and page.parent.name != "tour"
    and BLOCK.search(text := page.read_text())
    and "<!-- Generated" not in text
]


def check_comment(value: object, line: str) -> None:
    """Compare a value with a comment such as `# 11` or `# None: the key is absent`. Ignore prose."""
    comment = line.partition("  # ")[2]
    if EVENT.fullmatch(comment):
        assert repr(value) == comment, line
        return
    for literal in (comment, comment.partition(":")[0]):
        try:
            expected = ast.literal_eval(literal)
        except ValueError, SyntaxError:
            continue
        assert value == expected, line
        return


def run(page: Path, text: str, names: dict[str, Any]) -> None:
    lines = text.splitlines()
    names["_checked"] = lambda value, number: check_comment(value, lines[number - 1]) or value
    for block in BLOCK.finditer(text):
        tree = ast.parse("\n" * text.count("\n", 0, block.start(1)) + block[1], str(page))
        for node in list(ast.walk(tree)):
            if isinstance(node, ast.Expr | ast.Assign):
                arguments = [node.value, ast.Constant(node.lineno)]
                node.value = ast.Call(ast.Name("_checked", ast.Load()), arguments, [])
        exec(compile(ast.fix_missing_locations(tree), str(page), "exec"), names)


def check_durable_watch(follow, writer, path):
    """The manual's durable copy resumes without a listing, and a listing removes the keys that are gone."""

    def catch_up():
        """Run `follow` until the copy is current, and return its number of resets."""
        statements, expected = [], dict(writer.scan(prefix="doc/"))
        with closing(sqlite3.connect(path, check_same_thread=False)) as db, ThreadPoolExecutor() as pool:
            db.set_trace_callback(statements.append)
            with ShardClerk.from_env() as clerk:
                following = pool.submit(follow, clerk, db)
                until(lambda: following.done() or ("COMMIT" in statements and copy() == expected))
            with pytest.raises(ClerkClosed):
                following.result()
        assert copy() == expected
        return sum("key >=" in each for each in statements)

    def copy():
        return dict(reader.execute("SELECT * FROM docs"))

    with closing(sqlite3.connect(path, isolation_level=None)) as reader:
        writer.atomic().put("doc/a", "1").put("doc/b", "2").commit()
        assert catch_up() > 0
        writer.atomic().delete("doc/a").put(b"doc/\xff", "").commit()
        assert catch_up() == 0
        writer.delete("doc/b")
        reader.execute("DELETE FROM position")
        assert catch_up() > 0


@pytest.fixture
def names() -> Iterator[dict[str, Any]]:
    """The global names of a page's blocks."""
    defined: dict[str, Any] = {}
    yield defined
    for value in defined.values():
        if isinstance(value, ShardClerk):
            value.close()


@pytest.mark.processes
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_python_blocks_run_as_printed(
    page: Path,
    names: dict[str, Any],
    shardkv_cluster: ThrowawayCluster,
    shardkv_clerk: ShardClerk,
    tmp_path: Path,
) -> None:
    (controller,) = shardkv_cluster.controllers
    text = page.read_text().replace("127.0.0.1:7400", controller)
    text = text.replace("127.0.0.1:7401", controller.replace("127.0.0.1", "localhost"))
    if page.name == "redis.md":
        with redis_proxy(shardkv_cluster) as url:
            run(page, text.replace("redis://127.0.0.1:6379", url), names)
            names["r"].close()
    else:
        run(page, text, names)
    if page.name == "client.md":  # It defines a test.
        names["test_ada"](shardkv_clerk)
    if page.name == "celery.md":
        # tests/package/test_package.py lets a worker run this task.
        names["add"].delay(1, 2)
        assert shardkv_clerk.queue("celery/queues/celery").size() == 1
        names["app"].close()
    if page.name == "watches.md":
        check_durable_watch(names["follow"], shardkv_clerk, tmp_path / "copy.db")


@pytest.mark.parametrize("comment", ["2", "None: the key is absent", "Reset(start=b'a')"])
def test_a_wrong_comment_is_noticed(comment: str) -> None:
    with pytest.raises(AssertionError):
        run(Path("page.md"), f"```python\nif True:\n    abs(1)  # {comment}\n```\n", {})


@pytest.mark.processes
def test_the_grpc_calls_return_what_the_docs_show(shardkv_cluster: ThrowawayCluster) -> None:
    calls = GRPCURL.findall(page_named("grpc.md").read_text())
    assert len(calls) == 2
    methods = kv_pb2.DESCRIPTOR.services_by_name["KV"].methods_by_name
    with grpc.insecure_channel(shardkv_cluster.cluster().addresses("group", 1)[0]) as channel:
        stub = kv_pb2_grpc.KVStub(channel)
        for sent, method, shown in calls:
            request = json_format.Parse(sent, message_factory.GetMessageClass(methods[method].input_type)())
            assert json_format.MessageToDict(getattr(stub, method)(request)) == json.loads(shown)
    shardkv_cluster.clear()
