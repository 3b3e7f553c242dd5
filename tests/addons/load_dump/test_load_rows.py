"""`load --row-key` stores each row of a table as a JSON object, or names the line and the cause."""

import gzip
import io
import json
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from shardkv import JSON
from shardkv.testing import SHARDKV
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.records import BadRecord, Columns, Report
from shardkv_addons.load_dump.row_keys import RowKeys
from shardkv_ops.cli.main import main
from tests.helpers.saved_files import FORMS, forms
from tests.ops.cli.commands import run

TABLE = "id,Name\n007,Zoë\n8,\n"
ROWS = {b"007": {"id": "007", "Name": "Zoë"}, b"8": {"id": "8", "Name": ""}}


def read(saved: str | bytes, key: str = "id", **options) -> dict[bytes, bytes]:
    stream = io.BytesIO(saved.encode() if isinstance(saved, str) else saved)
    records = read_records(stream, "it", columns=Columns.whole_row(key), **options)
    return {record.key: record.value for record in RowKeys().checked(records, "it")}


def encoded(rows: dict[bytes, object]) -> dict[bytes, bytes]:
    return {key: JSON.encode(row) for key, row in rows.items()}


@pytest.mark.parametrize(
    "text",
    [
        TABLE,
        *(TABLE.replace(",", separator) for separator in (";", "\t", "|", ", ")),
        "Name,id\nZoë,007\n,8",
        '"id";"Name"\r"007";"Zoë"\r"8";""\r',
        "sep=;\nid;Name\n007;Zoë\n8;\n",
        ",Customers\n,\n" + TABLE,
        '"Our\ncustomers"\n' + TABLE,
        "Title\n" * 99 + TABLE,
        "\n\nid,Name\n\n007,Zoë\n,\n  \n8,\n,\n",
        ",id,,Name ,,\n,007,,Zoë,,\n,8, ,\n",
        "id,Name\n007,Zoë\n\ufeffid,Name\n8,\n",
        '{"id": "007", "Name": "Zo\\u00eb"}\n\n{"Name": "", "id": "8"}\n',
        '[{"id": "007", "Name": "Zoë"},\n{"id": "8", "Name": ""}]',
    ],
)
def test_a_saved_table_gives_the_bytes_of_the_json_codec(text: str) -> None:
    assert read(text) == read(text, " ID ") == encoded(ROWS)


def test_encodings_line_endings_and_gzip_make_no_difference() -> None:
    for form in set(FORMS) - {"with blanks behind each line"}:
        assert read(forms(TABLE)[form]) == encoded(ROWS), form
    assert read(TABLE.encode("cp1252"), encoding="cp1252") == encoded(ROWS)
    assert read(gzip.compress(TABLE.encode())) == encoded(ROWS)


@pytest.mark.parametrize(
    ("text", "row"),
    [
        ('id,a\r\n1,"x,\r\n""y"""\r\n', {"id": "1", "a": 'x,\n"y"'}),
        ('"First\nname",id,"Last\nname"\na,1,b\n', {"First\nname": "a", "id": "1", "Last\nname": "b"}),
        ('id,"a, b"\n1, x \n', {"id": "1", "a, b": " x "}),
        ("id;price;ok\n1;1,50;true\n", {"id": "1", "price": "1,50", "ok": "true"}),
        ("id,a,A\n1,A,a\n", {"id": "1", "a": "A", "A": "a"}),
        ("ID,value,encoding\n1,'a,base64\n", {"ID": "1", "value": "'a", "encoding": "base64"}),
        ("id\n1\n", {"id": "1"}),
        (",x,y\nid,a,b\n1,2,3\n", {"id": "1", "a": "2", "b": "3"}),
        ('{"ID": 1, "a": [{"z": null, "b": true}], "A": 2}', {"ID": 1, "a": [{"z": None, "b": True}], "A": 2}),
    ],
)
def test_a_row_that_is_loaded_as_json_keeps_every_cell(text: str, row: dict[str, object]) -> None:
    assert read(text) == encoded({b"1": row})


def test_below_the_first_row_any_cell_may_be_the_name_of_a_column() -> None:
    assert list(read("id,a,b\na,b,z\nID,x,y\n1,id,y\n")) == [b"a", b"ID", b"1"]


def test_a_long_table_and_a_long_cell_are_read_whole() -> None:
    text = "id,a\n" + "".join(f"{number},x\n" for number in range(500)) + "500," + "y" * 200_000
    assert list(read(text)) == [b"%d" % number for number in range(501)]


def test_json_numbers_keep_their_digits() -> None:
    row = b'{"a":[19.90,1e400,-0],"id":12345678901234567890.10}'
    assert read(row) == {b"12345678901234567890.10": row}


def test_rows_are_never_taken_for_the_export_of_another_store() -> None:
    for key, row in (("key", b'{"flags":0,"key":"1","value":"YQ=="}'), ("count", b'{"count":1,"header":{}}')):
        assert read(row, key) == {b"1": row}


@pytest.mark.parametrize("text", ["id,TTL\n1,60\n", '{"id": "1", "TTL": "60"}'])
def test_a_ttl_is_stored_with_a_warning(text: str) -> None:
    report = Report()
    (record,) = read_records(io.BytesIO(text.encode()), "it", columns=Columns.whole_row("id"), report=report)
    assert (record.ttl, json.loads(record.value)["TTL"]) == (None, "60")
    assert "no key expires" in report.notes[0]


def test_whole_rows_are_read_in_the_chosen_dialect() -> None:
    text, report = 'id\ta\tb\n1\t"x\\ty"\t\\N\n', Report()
    assert read(text, dialect="backslash") == encoded({b"1": {"id": "1", "a": '"x\ty"', "b": ""}})
    assert read(text, dialect="plain") == encoded({b"1": {"id": "1", "a": '"x\\ty"', "b": "\\N"}})
    for clear in (text.replace("id", '"id"'), text.replace("\t", ",")):
        assert read(clear, report=report) and not report.notes
    with pytest.raises(BadRecord, match=r"line 2: .* give --dialect"):
        read(text)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (
            "\nnr,a\n1,2\n",
            "line 2: no header with the column 'id' is in the first 100 lines, which begin with 'nr,a'",
        ),
        ("Title\n" * 100 + TABLE, "line 1: no header with the column 'id'"),
        ("id,a,a\n", "line 1: two columns have the name 'a'"),
        ("id,a,ID\n", "line 1: two columns have the name 'id'"),
        ('id,"a\n1,2\n', "line 1: a quotation mark in the header is wrong"),
        ('id,"a\nb"\n1,"2\n', "line 3: a quotation mark is wrong"),
        (",id,column 1\n0,1,2\n", "line 2: cell 1 is under a column without a name"),
        ("id,a\n1,2,5\n", "line 2: cell 3 is under a column without a name"),
        ("id,a,b\n1,2", "line 2: it has 2 cells, but the header has 3"),
        ("1,x\nid,a\n2,y\n", "line 1: this row is above the header"),
        ("x,y\nid,a,b\n1,2,3\n", "line 1: this row is above the header"),
        ("1\nid\n2\n", "line 1: this row is above the header"),
        ("id, old;id\n1;2\n", "line 1: the separator may be ',' or ';'"),
        ("id\n0\t7\n", "line 2: the header has one column, but this row has a tab"),
        ("1, x\nid, a\n2, y\n", "line 1: this row is above the header"),
        ("id,a\n1,x\na,id\n", "line 3: this row looks like a second header"),
        ("id,a,b\n1,x,y\nid,a,c\n", "line 3: this row looks like a second header"),
        ("Sorted by:,ID\n,\nID,Price\nlamp,3\n", "line 3: both line 1 and line 3 could be the header"),
        ("ID\nid;a\n1;x\n", "line 2: both line 1 and line 2 could be the header"),
        ("id\n1\nid\n", "line 3: this row looks like a second header"),
        ("id,a\n1,x\n ,y\n1,z\n", "line 3: the key is empty; line 4: the key '1' is also in line 2. Give"),
        (
            '[{"id": 1}, {"id": "1"}, {"id": null}]',
            "record 2: the key '1' is also in record 1; record 3: the key is",
        ),
        ('{"id": 1}\n{"nr": 2}', "line 2: it has no field 'id'"),
        ('{"id": 1, "a": 2, "a": 3}', "line 1: two fields have the name 'a'"),
        ('{"id": 1, "ID": 2}', "line 1: two fields have the name 'id'"),
        ('{"id": {"0": 1}}', "line 1: the key is an object or an array"),
        ('{"id": 1, "a": "\\ud800"}', "line 1: a string has an unpaired surrogate"),
        ("[[1]]", "record 1: expected an object with the field 'id'"),
    ],
)
def test_an_error_names_the_line_and_the_cause(text: str, reason: str) -> None:
    with pytest.raises(BadRecord) as raised:
        read(text)
    assert str(raised.value).startswith(reason)


@pytest.mark.parametrize(("count", "end"), [(10, ". Give"), (12, "; and 2 more. Give")])
def test_ten_bad_keys_are_named_and_the_others_counted(count: int, end: str) -> None:
    with pytest.raises(BadRecord, match=f"line 11: the key is empty{end}"):
        read("id,a\n" + ",x\n" * count)


@pytest.mark.parametrize("key_column", [None, "id"])
@pytest.mark.parametrize("text", ["id,name,email\n1,a,b\n", '{"id": 1, "name": "a"}', "key,value,note\n"])
def test_the_refusal_of_a_table_names_the_option(text: str, key_column: str | None) -> None:
    with pytest.raises(BadRecord, match="--row-key"):
        list(read_records(io.BytesIO(text.encode()), "it", columns=Columns.chosen(key_column, None)))


@pytest.mark.parametrize(
    "options",
    [
        ["id", "--key-column", "a"],
        ["id", "--value-column", "a"],
        ["id", "--ttl-column", "a"],
        ["id", "--from", "x"],
        [" "],
    ],
)
def test_conflicting_options_are_rejected(options: list[str]) -> None:
    result = CliRunner().invoke(main, ["load", "--row-key", *options])
    assert result.exit_code == 2 and "--row-key" in result.stderr


def test_a_key_in_two_files_is_rejected_before_a_cluster_is_needed(tmp_path: Path) -> None:
    first, second = tmp_path / "first.json", tmp_path / "second.csv"
    first.write_text('[{"id": 8}]')
    second.write_text(TABLE)
    result = CliRunner().invoke(main, ["load", "--row-key", "id", str(first), str(second)])
    assert result.exit_code == 1
    assert f"{second}, line 3: the key '8' is also in record 1 of {first}." in result.stderr


@pytest.mark.processes
def test_a_json_namespace_reads_the_rows_and_a_load_resumes(shardkv_cluster, shardkv_clerk) -> None:
    customers = shardkv_clerk.namespace("customer/", codec=JSON)
    command = ["load", "--row-key", "id", "--under", "customer/"]
    assert run(shardkv_cluster, *command, "--after", "2", given=TABLE.encode()).output == "1 key was loaded\n"
    assert (customers.get("007"), customers.get("8")) == (None, ROWS[b"8"])
    assert run(shardkv_cluster, *command, given=TABLE.encode()).output == "2 keys were loaded\n"
    assert customers.get("007") == ROWS[b"007"]


@pytest.mark.processes
def test_a_pipe_is_checked_before_anything_is_loaded(shardkv_clerk) -> None:
    good = "id,a\n" + "".join(f"{number},x\n" for number in range(9000))  # This is more than one batch.
    command = [*SHARDKV, "load", "--row-key", "id"]
    done = subprocess.run(command, input=good + "0,y\n", capture_output=True, text=True, timeout=60)
    assert done.returncode == 1 and "standard input, line 9002: the key '0' is also in line 2" in done.stderr
    assert shardkv_clerk.count() == 0
    subprocess.run(command, input=good, capture_output=True, text=True, timeout=60, check=True)
    assert shardkv_clerk.count() == 9000
