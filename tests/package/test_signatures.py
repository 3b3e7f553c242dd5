"""pytest and mocks read signatures, which fails if an annotation has a name for type checkers only."""

import inspect
from importlib import import_module

import pytest


def functions_of(public):
    if inspect.isclass(public):
        members = [getattr(member, "fget", member) for _, member in inspect.getmembers(public)]
        return [member for member in members if inspect.isfunction(member) or inspect.ismethod(member)]
    return [public] if callable(public) else []


@pytest.mark.parametrize("name", ["shardkv", "shardkv.celery", "shardkv.otel", "shardkv.testing"])
def test_the_signature_of_every_public_function_can_be_read(name):
    module = import_module(name)
    functions = [function for public in module.__all__ for function in functions_of(getattr(module, public))]
    assert functions
    for function in functions:
        inspect.signature(function)
