"""Logs and peers have the protobuf messages of the last release, so no field number changes its meaning."""

import json
import sys

import pytest

from tests.check.sources import ROOT
from tests.compat.releases import LAST_RELEASE, code_of, run_with

# The program prints the type of each field by its message and number, and the numbers of the enums' values.
PRINT_FIELDS = """
import json
from shardkv import kv_pb2, shardkv_pb2
from shardkv.shardctrler import controller_pb2, nodes_pb2, shardctrler_pb2

modules = kv_pb2, shardkv_pb2, controller_pb2, nodes_pb2, shardctrler_pb2
messages = [each for module in modules for each in module.DESCRIPTOR.message_types_by_name.values()]
found = {}
for message in messages:
    messages += message.nested_types
    for field in message.fields:
        found[f"{message.full_name} {field.number}"] = field.name, field.type, field.default_value == []
    for enum in message.enum_types:
        found |= {f"{enum.full_name} {value.number}": value.name for value in enum.values}
print(json.dumps(found))
"""


def fields_in(code):
    done = run_with(code, [sys.executable, "-P", "-c", PRINT_FIELDS])
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.processes
def test_a_field_may_go_but_its_number_is_not_reused(tmp_path_factory):
    old, new = fields_in(code_of(LAST_RELEASE, tmp_path_factory)), fields_in(ROOT)
    common = old.keys() & new.keys()
    assert len(common) > 900
    assert {field: (old[field], new[field]) for field in common if old[field] != new[field]} == {}
