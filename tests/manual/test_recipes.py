"""The recipes in the docs behave over time as their text says. They run on the simulator's clock."""

import ast
import asyncio
import re
from typing import Any

import pytest

from tests.check.sources import ROOT
from tests.sim.world import World, in_world

pytestmark = pytest.mark.costly


BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
COROUTINES = {"execute", "expire", "get", "incr", "put", "ttl"}


class ToAsync(ast.NodeTransformer):
    """Turns a recipe for the blocking clerk into the same one for the asyncio clerk."""

    def visit_Call(self, node: ast.Call) -> ast.expr:
        self.generic_visit(node)
        is_method = isinstance(node.func, ast.Attribute)
        if is_method and node.func.attr in COROUTINES:
            on_clerk = isinstance(node.func.value, ast.Name) and node.func.value.id == "clerk"
            return ast.Await(node) if on_clerk or node.func.attr == "execute" else node
        return node

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.stmt:
        return ast.AsyncFunctionDef(**vars(self.generic_visit(node)))


async def run_recipe(page: str, marker: str, **names: Any) -> dict[str, Any]:
    """Run the first statement of the example that contains `marker`. Returns the names that it defines."""
    (source,) = [block for block in BLOCK.findall((ROOT / "docs" / page).read_text()) if marker in block]
    tree = ast.fix_missing_locations(ToAsync().visit(ast.Module(ast.parse(source).body[:1], [])))
    if result := eval(compile(tree, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names):
        await result
    return names


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_rate_limiter_with_a_transaction_starts_a_new_window_every_minute(world: World) -> None:
    clerk, counts = world.clerk(), []
    for _ in range(9):
        counts.append((await run_recipe("transactions.md", '"calls/ada"', clerk=clerk))["calls"])
        await asyncio.sleep(20.03)
    assert counts == [1, 2, 3] * 3


@in_world(groups=(1,), controllers=1, replicas=1, shards=1)
async def test_the_rate_limiter_with_incr_rejects_only_the_excess_of_each_minute(world: World) -> None:
    clerk, allowed = world.clerk(), []
    may_call = (await run_recipe("client.md", "def may_call"))["may_call"]
    for _ in range(9):
        allowed.append(await may_call(clerk, "ada", limit=2))
        await asyncio.sleep(20.03)
    assert allowed == [True, True, False] * 3
