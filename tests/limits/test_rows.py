"""Each row of docs/guide/limits.md has a test on both sides."""

import ast
import re

import pytest

from tests.check.sources import ROOT

SIDES = ("below", "above")


def documented_rows():
    table = (ROOT / "docs/guide/limits.md").read_text().split("\n\n")[1]
    _header, _rule, *rows = re.findall(r"(?m)^\| (.+?) \|", table)
    return set(rows)


def string_constants(module):
    constants = {}
    for statement in module.body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Constant(str(text))):
                constants[name] = text
    return constants


def rows_named_in(source, side):
    module = ast.parse(source)
    constants, rows = string_constants(module), set()
    functions = [each for each in module.body if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef)]
    tests = [function for function in functions if function.name.startswith("test_")]
    for decorator in (each for test in tests for each in test.decorator_list):
        match decorator:
            case ast.Call(ast.Name(name), [row]) if name == side:
                rows.add(constants[row.id] if isinstance(row, ast.Name) else ast.literal_eval(row))
    return rows


@pytest.mark.parametrize("side", SIDES)
def test_the_tests_name_exactly_the_rows_of_the_manual(side):
    sources = [path.read_text() for path in (ROOT / "tests/limits").glob("test_*.py")]
    tested = set().union(*(rows_named_in(source, side) for source in sources))
    documented = documented_rows()
    assert not documented - tested, f"these rows need a test with `@{side}`"
    assert not tested - documented, "docs/guide/limits.md has no such rows"


def test_only_the_decorators_of_tests_count():
    source = """
KEY = "Key"
TTL = "TTL"
@below(KEY)
@above(TTL)
async def test_one(): ...
@below("Users")
def test_another(): ...
@below("Value")
def helper(): ...
# @above("Semaphore")
"""
    assert [rows_named_in(source, side) for side in SIDES] == [{"Key", "Users"}, {"TTL"}]
