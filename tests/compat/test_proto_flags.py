"""A boolean in a oneof, or an optional one, is present even if it is false. Its reader must check its value."""

from importlib import import_module

from shardkv.shardctrler.server import INTERNAL_OPERATIONS
from tests.check.sources import ROOT

PACKAGES = {"shardkv": "shardkv", "shardctrler": "shardkv.shardctrler"}
# Before you add a field, test what false does.
MEANINGS_OF_FALSE = {
    "Write.delete": "It is an error.",
    "Write.expire": "It does the same as true.",
    "AdminRequest.recovered": "It is an error, like true, because the operation is internal.",
    "NodeAdminRequest.pause": "The planner resumes.",
    "NodeInfo.is_exposed": "The node is not exposed.",
    "ServesReply.restarted": "It has not restarted.",
}


def flags_in(messages):
    for message in messages:
        yield from flags_in(message.nested_types)
        for field in message.fields:
            if field.type == field.TYPE_BOOL and field.has_presence:
                yield f"{message.name}.{field.name}"


def test_false_has_a_meaning_in_each_boolean_with_presence():
    found = set()
    for path in (ROOT / "proto").rglob("*.proto"):
        module = import_module(f"{PACKAGES[path.parent.name]}.{path.stem}_pb2")
        found.update(flags_in(module.DESCRIPTOR.message_types_by_name.values()))
    assert found == set(MEANINGS_OF_FALSE)
    assert "recovered" in INTERNAL_OPERATIONS
