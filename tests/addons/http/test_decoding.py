"""Keys in URLs and bytes in JSON are decoded exactly once, and nothing else is taken for them."""

import base64
import json
from urllib.parse import quote_from_bytes, quote_plus

import pytest
from hypothesis import example, given, seed
from hypothesis import strategies as st

from shardkv import shardkv_pb2 as pb
from shardkv.gateway.errors import GRPC_CODES, CallFailed
from shardkv_addons.http.errors import HTTP_STATUSES
from shardkv_addons.http.proto_json import from_json
from shardkv_addons.http.targets import Query, parse_number, percent_decode

PIECES = [
    b"/",
    b"//",
    b".",
    b"..",
    b"%",
    b"%2F",
    b"%25",
    b"+",
    b" ",
    b"&",
    b"=",
    b"?",
    b"#",
    b"\0",
    b"e\xcc\x81",
]
keys = st.lists(st.sampled_from(PIECES) | st.binary(max_size=3), max_size=8).map(b"".join)


@seed(1)
@given(keys, st.randoms(use_true_random=False))
def test_every_spelling_of_a_key_decodes_to_that_key(key, rng):
    def spell(byte):
        raw = [] if byte == ord("%") else [bytes([byte])]
        return rng.choice([b"%%%02x" % byte, b"%%%02X" % byte, *raw])

    assert percent_decode(b"".join(map(spell, key)).decode(errors="surrogateescape")) == key


@seed(2)
@given(keys)
def test_a_parameter_decodes_to_its_key_in_both_usual_encodings(key):
    for encoded in (quote_plus(key), quote_from_bytes(key)):
        assert Query(f"prefix={encoded}&limit=1", ("prefix", "limit")).key("prefix") == key


@pytest.mark.parametrize("text", ["%", "a%2", "%zz", "100%/a", "%%41"])
def test_an_incomplete_escape_is_an_error(text):
    with pytest.raises(CallFailed, match="%25"):
        percent_decode(text)


@seed(3)
@given(keys)
def test_all_four_forms_of_base64_are_accepted(key):
    for encoded in (base64.b64encode(key).decode(), base64.urlsafe_b64encode(key).decode()):
        for text in (encoded, encoded.rstrip("=")):
            assert from_json(pb.GetRequest, json.dumps({"key": text}).encode()).key == key


@seed(4)
@given(st.text("abAQ=:. \né", max_size=9))
@example("user:1:ab")
def test_other_text_is_never_taken_for_base64(text):
    document = {"operations": [{"get": {"key": text}}]}
    try:
        key = from_json(pb.BatchRequest, json.dumps(document).encode()).operations[0].get.key
    except ValueError as error:
        assert "must be base64" in str(error)  # noqa: PT017
    else:
        assert base64.b64encode(key).decode().rstrip("=") == text.rstrip("=")


@pytest.mark.parametrize(
    "body",
    [
        *(b"", b"[]", b"null", b"\xff", b"[" * 100_000, b'{"key": 5}', b'{"key": ["YQ=="]}', b'{"ttl": 1}'),
        *(b'{"key": "YQ", "key": "Yg"}', b'{"ttlMs": 1, "ttl_ms": 2}', b'{"ttlMs": -1}', b'{"ttlMs": 1e999}'),
        *(b'{"identity": 1}', b'{"identity": []}'),
        *(b'{"identity": [{}]}', b'{"identity": {"session": "?"}}', b'{"\\ud800": 1}'),
    ],
    ids=lambda body: repr(body[:30]),
)
def test_a_malformed_message_is_an_error(body):
    with pytest.raises(ValueError):
        from_json(pb.PutRequest, body)


@pytest.mark.parametrize("text", ["", "x", "-1", "+1", "1_0", " 1", "1.0", "١", "0", "11"])
def test_a_number_has_only_digits_and_lies_in_its_range(text):
    assert [parse_number(valid, "limit", 1, 10) for valid in ("1", "010")] == [1, 10]
    with pytest.raises(CallFailed, match="limit must be a whole number from 1 to 10"):
        parse_number(text, "limit", 1, 10)


def test_every_error_of_the_service_has_an_http_status():
    assert set(GRPC_CODES.values()) <= HTTP_STATUSES.keys()
