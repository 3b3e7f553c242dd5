"""Each command and option that `load` advises is taken from its message, and loses no row of a mixed file."""

import io
import json
import re
import shlex
import shutil
import subprocess

import pytest

from shardkv.interchange import json_records
from shardkv.interchange.files import read_records
from shardkv.interchange.records import BadRecord, Columns, Report
from shardkv.wire.util.text_files import UnreadableText

needs_jq = [pytest.mark.processes, pytest.mark.skipif(not shutil.which("jq"), reason="jq is not installed")]
BY_ID = Columns.whole_row("id")
ROWS = [{"id": 1}, {"id": "two", "tags": ["a", {"b": None}]}, {"name": 'a,"b"\n', "id": 3.5, "at": {"x": 1}}]
BY_KEY = {str(row["id"]): row for row in ROWS}
FIRST, SECOND, THIRD = ROWS


def with_jq(test):
    for mark in needs_jq:
        test = mark(test)
    return test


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


def follow(message, text, choice=0):
    """Run one of the commands in the message, which must fail on no row."""
    assert message.count("jq 1.7 or later if numbers have more than 15 digits") == 1
    command = re.findall(r"`(jq [^`]*)`", message)[choice].replace("NAME", "items")
    done = subprocess.run(shlex.split(command), input=text, capture_output=True, text=True, timeout=30)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def converted(text, choice=0):
    return follow(load(text)[1], text, choice)


def test_the_ids_of_mongodb_need_no_remedy():
    ids = [7, "a", {"$oid": "5f0c"}, {"$numberLong": "9007199254740993"}, {"$numberInt": "8"}]
    rows = [{"id": id} for id in ids]
    keys = ["7", "a", "5f0c", "9007199254740993", "8"]
    assert rows_of(lines(*rows)) == dict(zip(keys, rows, strict=True))
    assert list(load(lines(*rows), Columns.chosen("id", "id"))[0]) == keys


@with_jq
@pytest.mark.parametrize("name", ["id", "ID"])
@pytest.mark.parametrize("save", [lambda rows: lines(*rows), lines, lambda rows: lines({"it's": {"b": rows}})])
def test_keys_of_several_parts_are_joined_and_other_keys_stay(save, name):
    ids = [1, {"a": "x", "b": [2, True]}, "three", {"$oid": "5f0c"}, {"$date": {"$numberLong": "9"}}, [4, 5], 6]
    ids.append({"base64": "YQ=="})
    rows = rows_of(converted(save([{name: id, "at": {name: [number]}} for number, id in enumerate(ids)])))
    assert list(rows) == ["1", "x/2/true", "three", "5f0c", "9", "4/5", "6", "a"]
    assert [row["at"] for row in rows.values()] == [{name: [number]} for number in range(len(ids))]


@with_jq
@pytest.mark.parametrize(
    "text",
    [
        pytest.param(lines({"a": [FIRST]}, SECOND, {"a": []}, {"a": [THIRD]}), id="pages and a row"),
        pytest.param(lines({"a": {"b": [FIRST]}}, {"a": {"b": ROWS[1:]}}), id="nested pages"),
        pytest.param(lines({"a": [], "page": 1}, {"a": ROWS[:2]}, THIRD), id="an empty first page"),
        pytest.param(lines({"id": "all", "a": ROWS}), id="a row with rows"),
        pytest.param(lines({"id": "all", "a": ROWS}, indent=1), id="a long row with rows"),
        pytest.param(lines(BY_KEY), id="a map of rows"),
        pytest.param(lines(*ROWS, indent=1), id="long objects"),
        pytest.param(lines(FIRST, ROWS[1:], indent=1), id="an object and an array"),
        pytest.param(lines(ROWS[:1], [], SECOND, ROWS[2:]), id="arrays and an object"),
    ],
)
def test_the_advised_command_yields_every_row(text):
    assert rows_of(converted(text)) == BY_KEY


@with_jq
def test_a_long_object_is_one_row_or_a_map_of_rows():
    row = {"id": "all", "a": ROWS}
    assert rows_of(converted(lines(row, indent=1), choice=1)) == {"all": row}
    assert rows_of(converted(lines(THIRD, indent=1))) == {"3.5": THIRD}
    assert rows_of(converted(lines(BY_KEY, indent=1), choice=1)) == BY_KEY


@with_jq
@pytest.mark.parametrize("page", [{"error": "denied"}, {"a": "denied"}, {"other": [SECOND]}])
def test_a_page_without_the_array_is_rejected_instead_of_skipped(page):
    values, error = load(converted(lines({"a": {"b": [FIRST]}}, page, {"a": {"b": [THIRD]}})))
    assert values is None and error.startswith("line 2: it has no field 'id'")


@with_jq
@pytest.mark.parametrize("own_fields", [{}, {"id": "all"}])
def test_the_arrays_that_the_command_leaves_out_are_counted(own_fields):
    text = lines(own_fields | {"a": [FIRST], "b": [SECOND], "c": [THIRD]})
    assert "and likewise from 2 other arrays" in load(text)[1]
    assert rows_of(converted(text)) == {"1": FIRST}


@with_jq
def test_arrays_below_a_header_keep_every_cell():
    table = [["id", "a"], [1, {"b": [2]}], [2], {"id": 3, "z": 0}, [4, None, "more"]]
    assert list(rows_of(converted(lines(table))).values()) == [
        {"id": 1, "a": {"b": [2]}},
        {"id": 2},
        {"id": 3, "z": 0},
        {"id": 4, "a": None, "column 3": "more"},
    ]


@pytest.mark.parametrize("table", [[["id", "a", "a"], [1, 2, 3]], [[1, 2]], [FIRST, ["id"]]])
def test_no_command_is_advised_for_arrays_that_lack_a_proper_header(table):
    assert load(lines(table))[1].endswith("expected an object with the field 'id'")


@with_jq
def test_a_document_that_is_too_large_is_converted_to_lines(monkeypatch):
    monkeypatch.setattr(json_records, "MAX_BYTES", 50)
    assert rows_of(converted(lines(ROWS))) == BY_KEY
    assert rows_of(converted(lines({"items": ROWS}, indent=1), choice=1)) == BY_KEY
    text = lines({"A": "x" * 50, "a": [1, None], "key": False, "b": {"base64": "YQ=="}})
    values, _ = load(follow(load(text, Columns(), file_format="map")[1], text), Columns())
    assert values == {"A": "x" * 50, "a": "[1,null]", "key": "false", "b": "a"}


@with_jq
def test_a_file_for_consul_is_kept_with_a_warning_whose_command_decodes_it():
    encoded = {"a": "YWJj", "b": "", "c": "YWJj\nZA=="}
    text = lines([{"key": key, "value": value} for key, value in encoded.items()])
    values, warning = load(text, Columns())
    assert values == encoded and "look like base64" in warning
    assert load(follow(warning, text), Columns()) == ({"a": "abc", "b": "", "c": "abcd"}, "")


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
    assert load(text, **{"columns": Columns()} | options) == (PAIRS, "")


@pytest.mark.parametrize(("dialect", "second"), [("plain", "x\\ty"), ("backslash", "x\ty")])
def test_the_advised_dialect_keeps_the_rows_between_two_quotation_marks(dialect, second):
    text = 'key\tvalue\na\t"1\nb\tx\\ty\nc\t3"\n'
    assert f"--dialect {dialect}" in load(text, Columns())[1]
    assert load(text, Columns(), dialect=dialect) == ({"a": '"1', "b": second, "c": '3"'}, "")


@pytest.mark.parametrize("text", [lines(*ROWS), lines(ROWS), "id,name\n1,\ntwo,x\n3.5\n"])
def test_the_advised_row_key_yields_every_row(text):
    assert "--row-key" in load(text, Columns.chosen("id", "name"))[1] + load(text, Columns())[1]
    assert list(rows_of(text)) == list(BY_KEY)
