"""The formats of `load` and `dump`: each file gives its exact data, or an error with line and cause."""

import bz2
import csv
import gzip
import io
import json
import lzma
import re
from compression import zstd
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from shardkv.client.core.requests import check_ttl
from shardkv.wire.kv.ttl import MAX_TTL_MS
from shardkv.wire.util import text_files
from shardkv.wire.util.text_files import UnreadableText
from shardkv_addons.load_dump import json_records
from shardkv_addons.load_dump.csv_records import as_csv, csv_header
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.json_records import as_json
from shardkv_addons.load_dump.records import BadRecord, Columns, Report, dumped_ttl, from_base64
from tests.helpers.saved_files import FORMS, forms

data = st.binary(min_size=1, max_size=9) | st.text("a1 ,;\"'\n\r\t\0é{=+-@", min_size=1, max_size=9).map(
    str.encode
)


def read(
    saved: bytes, encoding: str | None = None, name: str = "it", **options: Any
) -> list[tuple[bytes, bytes, float | None]]:
    records = read_records(io.BytesIO(saved), name, encoding, **options)
    return [(each.key, each.value, each.ttl) for each in records]


@pytest.mark.costly
@given(st.lists(st.tuples(data, data, st.none() | st.integers(1, 10_000))))
def test_what_was_written_is_read_again(pairs: list[tuple[bytes, bytes, int | None]]) -> None:
    as_lines = "".join(as_json(*pair) for pair in pairs)
    as_table = csv_header() + "".join(as_csv(*pair) for pair in pairs)
    lines, tables = forms(as_lines), forms(as_table)
    for form in FORMS:
        assert read(lines[form]) == pairs, form
        # Otherwise they occur in values too.
        if form != "with blanks behind each line" or as_table.count("\n") == len(pairs) + 1:
            assert read(tables[form]) == pairs, form


@pytest.mark.parametrize(
    "text",
    [
        'key,value\na,"1,5"\nb,2\n',
        "key;value\na;1,5\nb;2\n",
        "VALUE\tKey \n1,5\ta\n\n\t\n2\tb\n",
        'Our users\n\nsep=;\n"Key";"Value";"TTL";\na;1,5;;\nb;2;;\n',
        'key, value\na, "1,5"\nb, 2\n',
        '{"KEY": "a", "value": "1,5"}\n\n{"value": 2, "key": "b", "ttl": null}\n',
        '[{"key": "a", "value": "1,5"}, {"key": "b", "value": "2"}]\n',
        '[{"key": "a", "value": "1,5", "version": 7}, {"key": "b", "value": "2", "version": null}]\n',
        '[\n  {"key": "a",\n  "value": "1,5"},\n  {"key": "b", "value": "2"}\n]\n',
    ],
)
def test_files_load_in_the_dialects_that_people_save(text: str) -> None:
    assert read(text.encode()) == [(b"a", b"1,5", None), (b"b", b"2", None)]


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("a,1\n", "line 1: expected JSON objects, or a line with the names"),
        ("key,value\na,1\nb\n", "line 3: it has no value"),
        ("value,key\n1,a\n2\n", "line 3: it has no key"),
        ("key,value\na,1,5\n", "line 2: it has 3 cells, but the header has 2: quote"),
        ('key,value\na,1\nb,"2\nc,3\n', "line 3: a quotation mark is wrong"),
        ("key,value,note\n", "line 1: the column 'note' is not one of"),
        ("key,value,key\n", "line 1: two columns have the name 'key'"),
        ("key;value;ttl\na;1;1.800\n", "line 2: the ttl 1.800 may mean two numbers"),
        ("key,value,ttl\na,1,soon\n", "line 2: the ttl 'soon' is not a number"),
        ("key,value,ttl\na,1,0\n", "line 2: the ttl must be from 1 ms"),
        ("key,value,encoding\na,1,base64\n", "line 2: this is not base64"),
        ('{"key": "a"}\n', "line 1: it has no value"),
        ('{"key": "a", "value": "1", "vaule": ""}\n', "line 1: 'vaule' is not one of"),
        ('{"key": "a", "value": "1", "ttl": true}\n', "line 1: the ttl 'true' is not a number"),
        ('[{"key": "a", "value": "1"},\n{"key": "b"}]', "record 2: it has no value"),
        ('[{"key": "a", "value": "1"},\n', "line 2: this is not JSON"),
        ('{\n"key": "a"}\n', "line 1: this is not one JSON object on one line"),
        ('{\n"a": "1",\n"b": "2"\n}\n', "line 1: this is not one JSON object on one line, and no array"),
        ('{"key": "a", "value": null}\n', "line 1: its value is null"),
        ("key,value,,\na,Hello, world,\n", "line 2: cell 3 is under a column without a name: quote"),
        (",key,value\n0,a,1\n", "line 2: cell 1 is under a column without a name: delete"),
        ("key,,value\na,1,5\n", "line 2: cell 2 is under a column without a name"),
        ("key,value\na,1\nkey,value\n", "line 3: this row looks like a second header"),
        ('key,value\na,1\n\ufeff"Key","Value"\n', "line 3: this row looks like a second header"),
        ("key,value,ttl\na,1,\nvalue,key\n", "line 3: this row looks like a second header"),
        ("key,value,ttl,encoding\nkey,value\n", "line 2: this row looks like a second header"),
        ("a,1\nkey,value\nb,2\n", "line 1: this row is above the header"),
        pytest.param("a," + "x" * 200_000, "line 1: expected JSON objects", id="a long line"),
        ('{"key":{"0":"a"},"value":{"0":"1"}}', "line 1: the key is an object or an array"),
        ('{"key":["a"],"value":["1"]}', "line 1: the key is an object or an array"),
        ('{"key": "a", "value": "1", "Key": "b"}', "line 1: two fields have the name 'key'"),
        ('{"key": "a", "value": {"base64": null}}', "line 1: this is not base64"),
        ('{"key": "a", "value": "\\ud800"}', "line 1: a string has an unpaired surrogate"),
        ('{"key": "a", "value": "1", "ttl": NaN}', "line 1: the ttl must be from"),
        ('{"key": "a", "value": ' + "[" * 40 + "]" * 40 + "}", "line 1: the JSON is nested more"),
        ('[{"key": "a", "flags": 0, "value": "a b"}]', "record 1: it has the fields of a Consul export"),
        ('{"header": {}, "kvs": [{"key": "a b"}]}', "record 1: an etcd export has its keys and values in"),
        ('{"header": {}}\n{"key": "a", "value": "1"}', "line 2: the file begins as an etcd export"),
    ],
)
def test_an_error_names_the_line_and_the_cause(text: str, why: str) -> None:
    with pytest.raises(BadRecord) as raised:
        read(text.encode())
    assert str(raised.value).startswith(why)


LONG_TABLE = "key,value\r\n" + "1,\U0001f600\r\n" * 5000  # The decoder reads it in several pieces.


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_byte_order_mark_decides_the_encoding_of_a_whole_stream(encoding: str) -> None:
    saved = f"\ufeff{LONG_TABLE}".encode(encoding)
    assert read(saved) == read(gzip.compress(saved), "cp1252") == [(b"1", "\U0001f600".encode(), None)] * 5000
    invalid = "2,b\r\n3,\udc00\r\n".encode(encoding, "surrogatepass")
    with pytest.raises(UnreadableText, match=r"^it, line 5003: this is not UTF-\d+: save the file as UTF-8$"):
        read(saved + invalid)


def test_utf_16_without_a_byte_order_mark_is_never_guessed() -> None:
    for encoding in (None, "utf-16"):
        with pytest.raises(UnreadableText, match=r"^it, line 1: .* --encoding utf-16-le"):
            read("key,value\n".encode("utf-16-le"), encoding)


def test_a_line_has_a_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_files, "MAX_BYTES", 10)
    assert len(read(b"key,value\na,12345678\nb,12345678")) == 2
    with pytest.raises(UnreadableText, match="it, line 2: it is longer than"):
        read(b"key,value\na,123456789\n")


def test_a_line_in_another_encoding_is_named() -> None:
    saved = "key,value\n1,a\n2,b\n3,c\n4,größe\n".encode("cp1252")
    with pytest.raises(UnreadableText, match=r"^it, line 5: this is not UTF-8: .* cp1252 for most of Windows"):
        read(saved)
    assert read(saved, "cp1252")[-1] == (b"4", "größe".encode(), None)
    with pytest.raises(UnreadableText, match="it is a workbook or an archive, and no text: save it as CSV"):
        read(b"PK\3\4\0\0")


numbers = st.from_regex(r"-?(0|[1-9][0-9]{0,25})(\.[0-9]{1,25})?([eE][-+]?[0-9]{1,3})?", fullmatch=True)
documents = st.recursive(
    numbers | st.sampled_from(["true", "false", "NaN"]),
    lambda inner: (
        st.lists(inner, max_size=3).map(lambda items: f"[{','.join(items)}]")
        | st.lists(inner, max_size=3).map(lambda items: "{" + ",".join(f'"é":{item}' for item in items) + "}")
    ),
    max_leaves=5,
)


@pytest.mark.costly
@given(numbers, documents)
@example("1.10", '{"amount":12345678901234567.89}')
def test_json_numbers_keep_their_digits(key: str, value: str) -> None:
    line = f'{{"key": {key}, "value": {value}}}'
    assert read(line.encode()) == read(f"[{line}]".encode()) == [(key.encode(), value.encode(), None)]


@pytest.mark.parametrize(
    ("text", "ttl"),
    [
        ('{"key": "a", "value": "1", "ttl": 299.873}', 299.873),
        ('{"key": "a", "value": "1", "ttl": 0.001}', 0.001),
        ("key;value;ttl\na;1;0,250", 0.25),
        ("key,value,ttl\na,1,1.8000", 1.8),
    ],
)
def test_a_ttl_keeps_its_milliseconds(text: str, ttl: float) -> None:
    assert read(text.encode()) == [(b"a", b"1", ttl)]


@given(st.integers(0, 2000) | st.integers(0, MAX_TTL_MS + 1000))
@example(0)
@example(1800)
@example(299_873)
@example(MAX_TTL_MS + 1)
def test_a_dumped_ttl_loads_again_and_is_at_most_10_ms_longer(left_ms: int) -> None:
    ttl = dumped_ttl(left_ms / 1000)
    assert min(left_ms, MAX_TTL_MS) <= check_ttl(ttl) <= left_ms + 10
    assert re.fullmatch(r"[0-9]+(\.[0-9]?[1-9])?", str(ttl)), "no locale reads it as thousands"
    for text in (as_json(b"a", b"1", ttl), csv_header() + as_csv(b"a", b"1", ttl)):
        assert read(text.encode()) == [(b"a", b"1", ttl)]


@given(data, data, st.sampled_from(",\t"))
@example(b"\xf8", b"\xfb", ",")  # Their base64 begins with a plus sign.
@example(b"'=1", b" =1+1", ",")
@example(b"key", b"value", ",")
def test_a_csv_dump_has_no_formula(key: bytes, value: bytes, separator: str) -> None:
    row = as_csv(key, value, None, separator, apostrophe=True)
    for cell in next(csv.reader([row], delimiter=separator)):
        assert not cell.lstrip().startswith(("=", "+", "@", "-")) or cell[1:].isdigit()
    assert read((csv_header(separator) + row).encode()) == [(key, value, None)]


@given(data, data, st.sampled_from(",\t"))
@example(b"phone", b"+49 30 123", ",")
@example(b"\xf8", b"\xfb", ",")
def test_a_default_csv_dump_needs_only_base64_and_calls_no_function(key, value, separator):
    row = as_csv(key, value, None, separator)
    *cells, _, encoding = next(csv.reader([row], delimiter=separator))
    assert [{"": str.encode, "base64": from_base64}[encoding](cell) for cell in cells] == [key, value]
    for cell in cells if not encoding else ():
        assert not cell.lstrip().startswith(("=", "+", "@", "-")) or cell[1:].isdigit()
    report = Report()
    assert read((csv_header(separator) + row).encode(), report=report) == [(key, value, None)]
    assert not report.notes


@pytest.mark.parametrize("separator", "\t|")
def test_a_quotation_mark_in_unquoted_text_never_swallows_rows(separator):
    text = 'key\tvalue\nt/1\t"Night train\nt/2\tHarbour\nt/3\tSingle 12"\n'.replace("\t", separator).encode()
    with pytest.raises(BadRecord, match=r"line 2: a quotation mark may quote its cell.* give --dialect"):
        read(text)
    assert [value for _, value, _ in read(text, dialect="plain")] == [
        b'"Night train',
        b"Harbour",
        b'Single 12"',
    ]
    assert len(read(text, dialect="quoted")) == 1


@pytest.mark.parametrize(
    ("cell", "quoted", "backslash"), [('"a"', b"a", b'"a"'), (r"a\tb\\n\n", rb"a\tb\\n\n", b"a\tb\\n\n")]
)
def test_a_cell_that_depends_on_the_dialect_needs_the_option(cell, quoted, backslash):
    text, report = f"key\tvalue\nj\t1\nk\t{cell}\nl\t2\n".encode(), Report()
    for dialect, value in (("quoted", quoted), ("backslash", backslash), ("plain", cell.encode())):
        assert read(text, dialect=dialect, report=report)[1] == (b"k", value, None)
    assert not report.notes
    with pytest.raises(BadRecord, match=r"line 3: .* give --dialect"):
        read(text)


@pytest.mark.parametrize(
    "text", ['key\tvalue\n"k"\t1\n', 'key | value\nk | "1"\n', "key|value\nk|a\\fb\n", 'key|value|5"\nk|"1"|\n']
)
def test_other_cells_that_depend_on_the_dialect_are_rejected(text):
    with pytest.raises(BadRecord, match=r"line 2: .* give --dialect"):
        read(text.encode(), columns=Columns.chosen("key", "value"))


def test_a_backslash_that_no_database_writes_needs_no_dialect():
    assert read(b'key\tvalue\nk\tC:\\Users 5"\n') == [(b"k", b'C:\\Users 5"', None)]


@pytest.mark.parametrize("separator", ",\t")
def test_a_csv_dump_with_quotes_and_escapes_loads_unchanged(separator):
    pairs = [("\ufeffa".encode(), rb"\n", None), (b'a, "', b' "', None), (b'"a"', b"# a", None)]
    dump = (csv_header(separator) + "".join(as_csv(*pair, separator) for pair in pairs)).encode()
    assert read(dump) == read(dump, columns=Columns.chosen("key", "value")) == pairs
    assert [key for key, _, _ in read(dump, columns=Columns.whole_row("key"))] == [key for key, _, _ in pairs]


def test_with_chosen_columns_only_a_dump_has_an_encoding():
    foreign, columns = b"name,content,encoding\nlogo,YQ==,base64\n", Columns.chosen("name", "content")
    assert read(foreign, columns=columns) == [(b"logo", b"YQ==", None)]
    assert notes_about(foreign, columns) == ["these fields of it were ignored: 'encoding'"]
    columns = Columns.chosen("key", "value")
    assert read(b"note,key,value,ttl,encoding\nx,YQ==,Yg==,,base64\n", columns=columns) == [(b"a", b"b", None)]
    assert read(b"key,value,encoding\na,b,gzip\n", columns=columns) == [(b"a", b"b", None)]
    with pytest.raises(BadRecord, match=r"line 2: it is unclear whether 'base64' applies.* rename"):
        read(b"key,value,encoding,size\nlogo,YQ==,base64,1\n", columns=columns)


def test_null_is_no_ttl_and_no_value():
    assert read(b"key\tvalue\tttl\na\t1\t\\N\nb\t2\tNULL\n", dialect="backslash") == [
        (b"a", b"1", None),
        (b"b", b"2", None),
    ]
    with pytest.raises(BadRecord, match="line 2: its value is NULL"):
        read(b"key\tvalue\na\t\\N\n", dialect="backslash")


@given(st.lists(st.text('a"\\\t\n\r,N', min_size=1, max_size=6), max_size=4))
def test_text_with_backslash_escapes_loads_exactly(values):
    escapes = str.maketrans({"\\": r"\\", "\t": r"\t", "\n": r"\n", "\r": r"\r"})
    text = "key\tvalue\n" + "".join(f"k\t{value.translate(escapes)}\n" for value in values)
    assert read(text.encode(), dialect="backslash") == [(b"k", value.encode(), None) for value in values]


def test_only_cells_that_are_escaped_against_formulas_are_marked() -> None:
    assert as_csv(b"a", b"=1+1", 5, apostrophe=True) == "a,'=1+1,5,escaped\n"
    assert as_csv(b"-7", b"-1.5e3", None) == "-7,-1.5e3,,\n"
    older_dump = b"key,value,ttl,encoding\n'a,=1+1,,\n+A==,+w==,,base64\n"
    assert read(older_dump) == [(b"'a", b"=1+1", None), (b"\xf8", b"\xfb", None)]


def test_concatenated_dumps_load() -> None:
    dumps = csv_header() + as_csv(b"a", b"1", None) + csv_header() + as_csv(b"b", b"2", 9)
    assert read(dumps.encode()) == [(b"a", b"1", None), (b"b", b"2", 9)]


def test_a_value_whose_escapes_exceed_a_line_is_dumped_in_base64(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_records, "MAX_BYTES", 400)
    line = as_json(b"a", bytes(100), 7)
    assert len(line) < 400 and read(line.encode()) == [(b"a", bytes(100), 7)]


@pytest.mark.parametrize(
    "text",
    [
        ",ID,name,Email,ttl\n0,7,Ada,ada@example.org,60\n",
        '{"id": 7, "name": "Ada", "email": "ada@example.org", "ttl": 60}\n',
    ],
)
def test_columns_can_be_chosen(text: str) -> None:
    assert read(text.encode(), columns=Columns.chosen("id", "EMAIL")) == [(b"7", b"ada@example.org", None)]
    _, warning = notes_about(text.encode(), Columns.chosen("id", "EMAIL"))
    assert "were ignored, so they make no key expire: 'ttl'" in warning and "--ttl-column" in warning
    assert read(text.encode(), columns=Columns.chosen("id", "EMAIL", "TTL")) == [(b"7", b"ada@example.org", 60)]
    with pytest.raises(BadRecord, match=r"line 1: .*mail"):
        read(text.encode(), columns=Columns.chosen("id", "mail"))


@pytest.mark.parametrize(
    "text",
    [
        b"key,value,ttl,left\na,1,soon,9\nb,2,,\n",
        b'[{"key":"a","value":1,"ttl":[],"Left":9},{"key":"b","value":2}]',
    ],
)
def test_only_the_named_column_has_the_ttls(text):
    assert read(text, columns=Columns.chosen(None, None, "left")) == [(b"a", b"1", 9), (b"b", b"2", None)]
    assert read(text, columns=Columns.chosen("key", None)) == [(b"a", b"1", None), (b"b", b"2", None)]


def test_a_missing_column_of_ttls_is_an_error():
    with pytest.raises(BadRecord, match="line 1: the header has no column 'left': check --ttl-column"):
        read(b"key,value\na,1\n", columns=Columns.chosen(None, None, "left"))


@pytest.mark.parametrize("text", [as_json(b"a", b"1", 9), csv_header() + as_csv(b"a", b"1", 9)])
@pytest.mark.parametrize("columns", [Columns(), Columns.chosen("key", "value")])
def test_a_dump_keeps_its_ttls_even_if_its_columns_are_chosen(text, columns):
    assert read(text.encode(), columns=columns) == [(b"a", b"1", 9)]


def test_a_dump_keeps_its_ttls_after_a_spreadsheet_has_added_empty_columns():
    text = b"\xef\xbb\xbfkey;value;ttl;encoding;;\r\na;1;9;;;\r\n"
    assert read(text, columns=Columns.chosen("key", "value")) == [(b"a", b"1", 9)]


@pytest.mark.parametrize(("header", "is_reported"), [("key,value\n", True), (csv_header(), False)])
def test_a_row_like_a_comment_is_reported_unless_the_file_is_a_dump(header, is_reported):
    report = Report()
    text = f"{header}#fff,white\n# old, unused\n"
    assert len(read(text.encode(), report=report)) == 2
    warning = "warning: line 3: the line looks like a comment, but was loaded as a row"
    assert report.notes == [warning] * is_reported


def test_chosen_columns_do_not_hide_an_unquoted_separator() -> None:
    with pytest.raises(BadRecord, match="line 2: cell 3 is under a column without a name"):
        read(b"id,price,\n7,1,50\n", columns=Columns.chosen("id", "price"))


def test_the_content_decides_unless_a_format_is_given() -> None:
    line, one = b'{"key": "a", "value": "1"}\n', [(b"a", b"1", None)]
    assert read(line, name="older.xlsx") == read(line, name="older.tsv.gz") == one
    assert read(b"[Report]\nkey,value\na,1\n", file_format="csv") == one
    with pytest.raises(BadRecord, match="not one JSON object"):
        read(b"key,value\na,1\n", file_format="jsonl")
    with pytest.raises(UnreadableText, match=r"a\.yaml: \.yaml files are not supported"):
        read(b"a: 1\n", name="a.yaml")


def test_compressed_files_are_read_or_named() -> None:
    table = b"key,value\n" + b"".join(b"%d,1\n" % number for number in range(1000))
    packed = gzip.compress(table)
    assert read(packed) == read(gzip.compress(table[:99]) + gzip.compress(table[99:])) == read(table)
    for damaged in (packed[:-9], packed[:-8] + bytes(8), packed[:20] + bytes(9) + packed[29:]):
        with pytest.raises(UnreadableText, match="truncated or corrupt gzip file"):
            read(damaged)
    packed = zstd.compress(table, options={zstd.CompressionParameter.checksum_flag: 1})
    assert read(packed) == read(zstd.compress(table[:99]) + zstd.compress(table[99:])) == read(table)
    for damaged in (packed[:-9], packed[:-4] + bytes(4), packed + b"X" + packed[1:]):
        with pytest.raises(UnreadableText, match="truncated or corrupt zstd file"):
            read(damaged)
    with pytest.raises(BadRecord):
        read(zstd.compress(b"{"), name="a.jsonl.zst")
    for compress, name in ((bz2.compress, "bzip2"), (lzma.compress, "xz")):
        with pytest.raises(UnreadableText, match=f"it is compressed with {name}"):
            read(compress(table))


def test_a_record_is_returned_before_the_following_lines_are_read() -> None:
    stream = io.BytesIO(as_json(b"a", b"x" * (1 << 20), None).encode() * 8)
    next(read_records(stream, "it"))
    assert stream.tell() < 3 << 20


@pytest.mark.parametrize("indent", [None, 2])
def test_an_etcd_export_loads_without_its_leased_keys(indent: int | None) -> None:
    header = {"cluster_id": 15118495548433857066, "revision": 5}
    pairs = [
        {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "/wA="},
        {"key": "Yg==", "version": 1},
        {"key": "Yw==", "value": "eA==", "lease": 4111120907227484938},
    ]
    report = Report()
    export = json.dumps({"header": header, "kvs": pairs, "more": True, "count": 4}, indent=indent)
    assert read(export.encode(), report=report) == [(b"a", b"\xff\0", None), (b"b", b"", None)]
    assert list(report.examples.values()) == [b"c"] and "--limit" in report.gaps[0]
    assert read(json.dumps({"header": header}, indent=indent).encode()) == []


def test_a_consul_export_loads() -> None:
    entries = [{"key": "app/", "flags": 0, "value": ""}, {"key": "app/a", "flags": 42, "value": "/wA="}]
    report = Report()
    assert read(json.dumps(entries, indent="\t").encode(), report=report) == [
        (b"app/", b"", None),
        (b"app/a", b"\xff\0", None),
    ]
    assert "flags were not loaded" in report.notes[0]


@pytest.mark.parametrize(
    ("pages", "is_complete"),
    [
        ([(2, 3, True), (1, 1, False)], True),
        ([(2, 3, True), (2, 2, False)], True),
        ([(2, 9, True), (1, 1, False)], False),  # The second export is of another range.
        ([(1, 1, False), (2, "3", True)], False),
        ([(0, 5, False)], False),  # --count-only writes this.
    ],
)
def test_an_etcd_export_is_complete_only_with_all_of_its_pages(pages, is_complete):
    report, pair = Report(), {"key": "YQ==", "value": "MQ=="}
    documents = [
        {"header": {}, "kvs": [pair] * keys, "count": count, "more": more} for keys, count, more in pages
    ]
    read("\n".join(map(json.dumps, documents)).encode(), report=report)
    assert is_complete == (not report.gaps)


@pytest.mark.parametrize("columns", [Columns(), Columns.chosen("key", "value")])
@pytest.mark.parametrize(
    "entries",
    [
        [
            {"LockIndex": 0, "Key": "a", "Flags": 0, "Value": "Ng==", "CreateIndex": 5, "ModifyIndex": 5},
            {"Key": "b", "Value": None, "ModifyIndex": 6},
            {"LockIndex": 1, "Key": "c", "Flags": 0, "Value": "eA==", "Session": "adf4238a"},
        ],
        [
            {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "Ng=="},
            {"key": "Yg==", "createRevision": "3", "modRevision": "3", "version": "1"},
            {"key": "Yw==", "mod_revision": "4", "value": "eA==", "lease": "7"},
        ],
    ],
    ids=["Consul's HTTP API", "the entries of an etcd export"],
)
def test_the_near_relatives_of_exports_are_decoded(entries, columns):
    for text in (json.dumps(entries), "\n".join(map(json.dumps, entries))):
        report = Report()
        assert read(text.encode(), columns=columns, report=report) == [(b"a", b"6", None), (b"b", b"", None)]
        assert list(report.examples.values()) == [b"c"]


def as_lines(entries):
    return "\n".join(map(json.dumps, entries)).encode()


CONSUL_ENTRY, BARE_ENTRY = {"key": "a", "flags": 0, "value": "Ng=="}, {"key": "Yg==", "value": "Ng=="}
ETCD_ENTRY = {"key": "YQ==", "mod_revision": 2, "value": "Ng=="}


@pytest.mark.parametrize("columns", [Columns(), Columns.chosen("key", "value")])
@pytest.mark.parametrize("entry", [CONSUL_ENTRY, ETCD_ENTRY])
def test_all_records_of_a_file_are_read_in_one_format(entry, columns):
    arrays = [json.dumps(entries).encode() for entries in ([entry, BARE_ENTRY], [BARE_ENTRY, entry])]
    for text in (*arrays, as_lines([entry, BARE_ENTRY])):
        report = Report()
        assert [value for _, value, _ in read(text, columns=columns, report=report)] == [b"6", b"6"]
        assert "all of its records were decoded" in report.notes[0]
    for entries, reason in [
        ([BARE_ENTRY, entry], "but the first line is not"),
        ([entry, BARE_ENTRY | {"ttl": 5}], "no field 'ttl'"),
        ([entry, BARE_ENTRY | {"value": "plain text"}], "base64"),
        ([entry, {"value": "Ng=="}], "key"),
        ([entry, ETCD_ENTRY if entry is CONSUL_ENTRY else CONSUL_ENTRY], "which have no field"),
    ]:
        with pytest.raises(BadRecord, match=f"line 2: .*{reason}"):
            read(as_lines(entries), columns=columns)


def notes_about(text, columns=None):
    report = Report()
    read(text, columns=columns, report=report)
    notes = report.take_notes("it")
    assert not report.take_notes("the next file")
    return notes


@pytest.mark.parametrize("expiry", ["expiration_ttl", "Expiration", "expiresAt", "pttl", "TTL_ms", "lease"])
def test_ignored_fields_are_named_and_an_expiry_gets_a_warning(expiry):
    entries = [{"key": "a", "value": "1", "ttl": 5}, {"key": "b", "value": "2", "release": 1, expiry: 60}]
    table = f"key,value,release,{expiry}\nb,2,1,60\n".encode()
    for text in (json.dumps(entries).encode(), as_lines(entries), table):
        ignored, warning = notes_about(text, Columns.chosen("key", "value", None if text == table else "ttl"))
        assert ignored == "these fields of it were ignored: 'release'"
        assert warning.startswith("warning: ") and f"make no key expire: '{expiry.lower()}'." in warning
        with pytest.raises(BadRecord, match=f"'{expiry.lower()}' would be ignored"):
            read(text)


def test_the_ignored_fields_of_exports_and_unnamed_columns_are_named():
    for text, name in [
        (as_lines([CONSUL_ENTRY | {"namespace": "team"}]), "namespace"),
        (as_lines([ETCD_ENTRY]), "mod_revision"),
        (as_lines([{"header": {}, "kvs": [ETCD_ENTRY | {"lease": 0}]}]), "mod_revision"),
        (b",key,value,\n0,a,1,\n", "column 1"),
    ]:
        assert notes_about(text, Columns.chosen("key", None)) == [f"these fields of it were ignored: {name!r}"]
    assert notes_about(as_lines([CONSUL_ENTRY])) == notes_about(b"key,,value,ttl\na,,1,5\n") == []


def test_many_ignored_fields_do_not_hide_an_expiry():
    entries = [BARE_ENTRY | {name: 1} for name in (*map(str, range(500)), "expires")]
    ignored, warning = notes_about(as_lines(entries), Columns.chosen("key", None))
    assert len(ignored) < 300 and ignored.endswith("and more") and "'expires'" in warning
