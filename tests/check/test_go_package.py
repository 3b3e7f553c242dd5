"""Each .proto file that the package ships has the option `go_package`, without which `protoc-gen-go` fails."""

import pytest

from shardkv import kv_pb2
from shardkv.shardctrler import controller_pb2


@pytest.mark.parametrize(
    ("module", "path"), [(kv_pb2, "shardkv/kvpb"), (controller_pb2, "shardkv/controllerpb")]
)
def test_a_public_proto_file_names_its_go_package(module, path):
    assert module.DESCRIPTOR.GetOptions().go_package == path
