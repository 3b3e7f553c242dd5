"""The advice in each message of `load` works, and loses no row."""

import io
import json

import pytest

from shardkv.wire.util.text_files import UnreadableText
from shardkv_addons import resp
from shardkv_addons.load_dump import json_records
from shardkv_addons.load_dump.cli import PROXY_PREFIX
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.records import BadRecord, Columns, Report

BY_ID = Columns.whole_row("id")
ROWS = [{"id": 1}, {"id": "two", "tags": ["a", {"b": None}]}, {"name": 'a,"b"\n', "id": 3.5, "at": {"x": 1}}]
BY_KEY = {str(row["id"]): row for row in ROWS}
FIRST, SECOND, THIRD = ROWS


def lines(*items, indent=None):
    return "".join(json.dumps(item, indent=indent) + "\n" for item in items)


def load(text, columns=BY_ID, **options):
    """The values by their keys, and the error or else the notes."""
    report, saved = Report(), text if isinstance(text, bytes) else text.encode()
    try:
        records = list(read_records(io.BytesIO(saved), "it", columns=columns, report=report, **options))
    except (BadRecord, UnreadableText) as error:
        return None, str(error)
    values = {record.key.decode(): record.value.decode() for record in records}
    assert len(values) == len(records)
    return values, " ".join(report.notes)


def rows_of(text):
    values, message = load(text)
    assert values is not None, message
    return {key: json.loads(value) for key, value in values.items()}


def test_the_ids_of_mongodb_need_no_remedy():
    ids = [7, "a", {"$oid": "5f0c"}, {"$numberLong": "9007199254740993"}, {"$numberInt": "8"}]
    rows = [{"id": id} for id in ids]
    keys = ["7", "a", "5f0c", "9007199254740993", "8"]
    assert rows_of(lines(*rows)) == dict(zip(keys, rows, strict=True))
    assert list(load(lines(*rows), Columns.chosen("id", "id"))[0]) == keys


@pytest.mark.parametrize(
    "text",
    [
        pytest.param(lines({"a": [FIRST]}, SECOND, {"a": [THIRD]}), id="pages and a row"),
        pytest.param(lines({"a": [FIRST], "b": [SECOND]}), id="two arrays"),
        pytest.param(lines({"id": "all", "a": ROWS}, indent=1), id="a long row with rows"),
        pytest.param(lines(BY_KEY), id="a map of rows"),
        pytest.param(lines(BY_KEY, indent=1), id="a long map of rows"),
        pytest.param(lines(*ROWS, indent=1), id="long objects"),
        pytest.param(lines(ROWS[:1], ROWS[1:], indent=1), id="a series of arrays"),
        pytest.param(lines([["id", "a"], [1, 2]]), id="arrays below a header"),
        pytest.param(lines({"items": [], "total": 0}), id="an empty array beside other fields"),
    ],
)
def test_one_message_names_the_shapes_that_json_may_have(text):
    values, error = load(text)
    assert values is None and error.endswith(json_records.SHAPES)


def test_each_shape_that_the_message_names_loads():
    for text in (lines(*ROWS), lines(ROWS, indent=1), lines({"data": {"items": ROWS}}, indent=1)):
        assert rows_of(text) == BY_KEY
    assert list(load(lines(BY_KEY, indent=1), Columns(), file_format="map")[0]) == list(BY_KEY)


def test_a_document_that_is_too_large_loads_as_lines(monkeypatch):
    monkeypatch.setattr(json_records, "MAX_BYTES", 50)
    assert "write one object on each line" in load(lines(ROWS))[1]
    assert "without --format" in load(lines(BY_KEY), Columns(), file_format="map")[1]
    assert rows_of(lines(*ROWS)) == BY_KEY


def test_a_file_for_consul_is_kept_with_a_warning_whose_advice_decodes_it():
    encoded = {"a": "YWJj", "b": "", "c": "YWJj\nZA=="}
    entries = [{"key": key, "value": value} for key, value in encoded.items()]
    values, warning = load(lines(entries), Columns())
    assert values == encoded and 'add "flags": 0 to one of its entries' in warning
    entries[0]["flags"] = 0
    assert load(lines(entries), Columns())[0] == {"a": "abc", "b": "", "c": "abcd"}


@pytest.mark.parametrize(
    ("values", "is_suspect"),
    [
        (["YWJj"], True),
        (["/w==", "true"], True),
        (["true", "1234", ""], False),
        (["YWJj", "plain text"], False),
        (["YWJj", 7], False),
        (["YWJj", {"base64": "YWJj"}], False),
        ([], False),
    ],
)
def test_only_an_array_whose_values_all_look_like_base64_gets_the_warning(values, is_suspect):
    entries = [{"key": f"k{number}", "value": value} for number, value in enumerate(values)]
    assert ("base64" in load(lines(entries), Columns())[1]) == is_suspect
    assert not load(lines(*entries), Columns())[1]
    assert not load(lines([entry | {"ttl": 5} for entry in entries]), Columns())[1]


PAIRS = {"a": "1", "b": 'x,"é"'}
CSV = 'a,1\nb,"x,""é"""\n'


@pytest.mark.parametrize(
    ("text", "advice", "options"),
    [
        (lines(PAIRS), "--format map", {"file_format": "map"}),
        (lines(PAIRS, indent=2), "--format map", {"file_format": "map"}),
        (CSV, "--no-header", {"has_header": False}),
        ("id,text\n" + CSV, "--key-column and --value-column", {"columns": Columns.chosen("id", "text")}),
        ("[Report]\nkey,value\n" + CSV, "--format csv", {"file_format": "csv"}),
        (f"key,value\n{CSV}".encode("cp1252"), "--encoding cp1252", {"encoding": "cp1252"}),
        ('key\tvalue\na\t"1"\nb\t"x,""é"""\n', "--dialect quoted", {"dialect": "quoted"}),
    ],
)
def test_the_advised_option_yields_every_pair(text, advice, options):
    assert advice in load(text, Columns())[1]
    values, notes = load(text, **{"columns": Columns()} | options)
    assert values == PAIRS and notes in ("", "line 1 is above the header, and was skipped: '[Report]'")


@pytest.mark.parametrize(("dialect", "second"), [("plain", "x\\ty"), ("backslash", "x\ty")])
def test_the_advised_dialect_keeps_the_rows_between_two_quotation_marks(dialect, second):
    text = 'key\tvalue\na\t"1\nb\tx\\ty\nc\t3"\n'
    assert f"--dialect {dialect}" in load(text, Columns())[1]
    assert load(text, Columns(), dialect=dialect) == ({"a": '"1', "b": second, "c": '3"'}, "")


@pytest.mark.parametrize("text", [lines(*ROWS), lines(ROWS), "id,name\n1,\ntwo,x\n3.5\n"])
def test_the_advised_row_key_yields_every_row(text):
    assert "--row-key" in load(text, Columns.chosen("id", "name"))[1] + load(text, Columns())[1]
    assert list(rows_of(text)) == list(BY_KEY)


def test_the_advised_prefix_is_the_default_of_the_redis_proxy():
    assert PROXY_PREFIX == resp.PREFIX
