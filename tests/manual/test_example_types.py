"""mypy accepts the Python blocks of a new user's first pages, and infers the types of typed values."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.check.sources import ROOT

pytestmark = pytest.mark.processes

PAGES = ("README.md", "docs/tutorial.md", "docs/client.md")
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
# In strict mode, each `type: ignore` asserts that its line has that error.
INFERRED_TYPES = """
from dataclasses import dataclass
from typing import assert_type

from pydantic import BaseModel

from shardkv import AsyncNamespace, AsyncShardClerk, AsyncTransaction, Namespace, NamespaceTransaction, Queue
from shardkv import ShardClerk, Transaction, TypedJson

class User(BaseModel):
    name: str

@dataclass
class Item:
    stock: int

clerk, async_clerk = ShardClerk("h:1"), AsyncShardClerk("h:1")
items = clerk.namespace("items/", codec=TypedJson(Item))
assert_type(items, Namespace[str, Item])
assert_type(items.get("lamp"), Item | None)
assert_type(clerk.namespace("carts/", codec=TypedJson(list[Item])), Namespace[str, list[Item]])
assert_type(clerk.namespace("either/", codec=TypedJson(Item | User)), Namespace[str, Item | User])
assert_type(async_clerk.namespace("users/", codec=TypedJson(User)), AsyncNamespace[str, User])
assert_type(clerk.queue("mail", codec=TypedJson(User)), Queue[User])
items.put("lamp", User(name="Ada"))  # type: ignore[arg-type]

if entry := items.get_entry("lamp"):
    items.put_if("lamp", entry.value, entry.version)
    items.delete_if("lamp", entry.version)
    items.atomic().expect_version("lamp", entry.version)
    items.mirror().put_if("lamp", entry.value, entry.version)
    with items.batch() as batch:
        batch.put_if("lamp", entry.value, entry.version)

@clerk.transactional
def read(tx: Transaction, key: str) -> bytes:
    return tx[key]

@items.transactional
def stock(tx: NamespaceTransaction[str, Item], key: str) -> int:
    return tx[key].stock

@async_clerk.transactional
async def read_async(tx: AsyncTransaction, key: str) -> bytes | None:
    return await tx.get(key)

async def main() -> None:
    assert_type(read("key"), bytes)
    assert_type(stock("key"), int)
    assert_type(await read_async("key"), bytes | None)
    read(7)  # type: ignore[arg-type]
"""


def program_of(page: str) -> str:
    """Return the Python blocks of a page as one program, in which each line keeps its number."""
    program = ""
    for block in BLOCK.finditer(page):
        lines_before = page.count("\n", 0, block.start(1))
        program += "\n" * (lines_before - program.count("\n")) + block[1]
    return program


def test_mypy_accepts_the_examples_and_infers_typed_values(tmp_path: Path) -> None:
    programs = {f"{Path(page).stem}_md.py": program_of((ROOT / page).read_text()) for page in PAGES}
    programs["inferred_types.py"] = INFERRED_TYPES
    for name, program in programs.items():
        assert "ShardClerk" in program
        (tmp_path / name).write_text(program)
    # The manual's functions have no annotations, but their bodies are checked. `make lint` checks our source.
    options = ["--strict", "--allow-untyped-defs", "--allow-untyped-calls", "--follow-imports=silent"]
    command = [sys.executable, "-m", "mypy", *options, *programs]
    environment = {**os.environ, "MYPYPATH": str(ROOT)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stdout + done.stderr
