"""Tables load in the forms that common programs write. An ambiguous one gets a remedy that works."""

from __future__ import annotations

import csv
import io
import json
import random
import re
from contextlib import nullcontext

import pytest

from shardkv.interchange.files import read_records
from shardkv.interchange.records import BadRecord, Columns, Report
from shardkv.wire.util.text_files import UnreadableText

ADA = {"id": "7", "name": "Ada"}
TABLE = "id,name\n7,Ada\n"


def read(text, columns, **options):
    report = Report()
    records = read_records(io.BytesIO(text.encode()), "it", columns=columns, report=report, **options)
    return {record.key.decode(): record.value.decode() for record in records}, report.take_notes("it")


def rows_of(text, key="id", **options):
    values, _ = read(text, Columns.whole_row(key), **options)
    return {key: json.loads(value) for key, value in values.items()}


def notes_of(text):
    return read(text, Columns.whole_row("id"))[1]


def test_an_unnamed_column_is_named_after_its_position():
    text = ",id,,name\n0,7,,Ada\n,8,x,Bob\n"
    assert rows_of(text) == {"7": ADA | {"column 1": "0"}, "8": {"id": "8", "column 3": "x", "name": "Bob"}}
    (note,) = notes_of(text)
    assert "'column 1'" in note


def test_an_unnamed_first_column_can_have_the_keys():
    assert rows_of('"";"a"\n"x";\n"";"a"\n', "Column 1") == {"x": {"column 1": "x", "a": ""}}
    assert rows_of(",column 1\n,x\n", "column 1") == {"x": {"column 1": "x"}}
    for text, key in (("a,b\n\n,x\n1,y\n", "column 1"), (",\n1,2\n", "column 1"), (",a\n1,2\n", "id")):
        with pytest.raises(BadRecord, match="no header"):
            rows_of(text, key)


def test_short_rows_get_empty_cells_and_one_warning():
    text = "id,name,end\n6,Al,1\n7,Ada\n8\n#9,Cy\n"
    assert list(rows_of(text).values()) == list(csv.DictReader(io.StringIO(text), restval=""))
    (note,) = notes_of(text)
    assert note.startswith("warning: line 3 and 2 more: the row has too few cells")


def test_an_escaped_line_break_does_not_make_two_short_rows():
    with pytest.raises(BadRecord, match="line 2: the row seems to continue"):
        rows_of("id\ta\tb\n7\tx\\\ny\tz\n", dialect="backslash")
    assert list(rows_of("id\ta\tb\n7\tx\\ny\n\n8\tx\ty\\\\\n", dialect="backslash")) == ["7", "8"]


def test_only_near_the_top_can_a_row_below_short_ones_be_the_real_header():
    assert rows_of("id,state,end\n" + "1,NY\n" * 101 + "b,ID\n")["b"]["state"] == "ID"
    with pytest.raises(BadRecord, match="both name the key's column"):
        rows_of("id,state,end\n" + "1,NY\n" * 100 + "b,ID\n")


@pytest.mark.parametrize(
    "text",
    [
        "id,name,state\n7,Ada,ID\n",
        "id,name,state\n\n7,Ada,id\n",
        "id,name,state\nc-7,Ada,ID\n",
        "id,name,state\n\nroom 7,Ada,ID\n",
        "id,name,state\nada,Ada,ID\n",
        "first name,id,state\nAda,c-7,ID\n",
        "state,id\nID,ada@example.org\n",
        "name,id,state\nBob,bob,NY\nAda,ada,ID\n",
    ],
)
def test_the_first_row_may_have_the_name_of_the_keys_column(text):
    assert list(rows_of(text).values()) == list(csv.DictReader(io.StringIO(text)))
    (note,) = notes_of(text)
    assert "both name the key's column" in note


def test_a_surplus_cell_below_the_first_row_is_not_blamed_on_a_title():
    with pytest.raises(BadRecord, match="cell 3 is under a column without a name"):
        rows_of("id,state\n1,NY\n2,ID,surplus\n")


@pytest.mark.parametrize(("rows_above", "warns"), [(99, True), (100, False)])
def test_only_a_row_near_the_top_that_names_the_keys_column_gets_a_warning(rows_above, warns):
    assert bool(notes_of("id,state\n" + "1,NY\n" * rows_above + "b,ID\n")) == warns


@pytest.mark.parametrize(
    "top",
    [
        "Sorted by,ID\nID,Price",
        "Sorted by,ID\nID,Price 2026",
        "Sorted by:,ID\nID,2026",
        "ID,a number\nID,Price",
        "ID,a number\n\nPrice,ID",
        "Sorted by,ID\nID,EAN13,Price",
        "Sorted by,ID,\nID,EAN13,Price",
    ],
)
def test_a_title_that_names_the_keys_column_is_not_taken_for_the_header(top):
    header = top.count("\n") + 2
    with pytest.raises(BadRecord, match=f"line {header}: .* line 2: if that one is a title, delete it"):
        rows_of(f"\n{top}\n7,3\n")
    _, without_title = top.split("\n", 1)
    assert len(rows_of(f"{without_title}\n7,3\n")) == 1


@pytest.mark.parametrize(
    ("top", "key"),
    [
        ("ID,a number\nPrice,ID", "id"),
        ("ID,export\n\nQ1,ID", "id"),
        ("Sorted by,ID\nID,EAN13", "id"),
        ("Sorted by,ID\n\nID,EAN13", "id"),
        ("Sorted by,ID\nDate,today\nID,Price", "id"),
        (",ID\nID,EAN13", "id"),
        ("EAN13,ascending\nEAN13,Price", "ean13"),
    ],
)
def test_a_title_that_cannot_be_told_from_a_header_gets_a_warning(top, key):
    header = top.count("\n") + 1
    _, notes = read(f"{top}\n7,3\n", Columns.whole_row(key))
    assert re.match(f"warning: line {header}: loaded as data, .* line 1: if that one is a title", notes[0])


@pytest.mark.parametrize(
    "text", ["id,state\n\nada,ID\n", "name,id,state\nAda,ada,ID\n", "state:,id\nID,a@b.org\n"]
)
def test_a_first_row_that_could_be_the_header_loads_once_the_keys_column_is_renamed(text):
    with pytest.raises(BadRecord, match="rename the key's column"):
        rows_of(text)
    renamed = text.replace("id", "nr")
    assert list(rows_of(renamed, "nr").values()) == list(csv.DictReader(io.StringIO(renamed)))


@pytest.mark.parametrize("row", ["8,Bob", '8,"B,\nb"', "# 8,Bob"])
def test_a_file_that_is_truncated_before_the_last_cell_is_rejected(row):
    for length in range(1, len(row) + 1):
        with pytest.raises(BadRecord, match="line 3"):
            rows_of("id,name,end\n7,Ada\n" + row[:length])


@pytest.mark.parametrize(
    "comment",
    [
        pytest.param("# About this file\n" * 10_000, id="the longest"),
        pytest.param('#About\n\n"# a, b",\n' * 200 + "Title\n", id="saved by a spreadsheet"),
        "#exported,today\n",
        "# Columns, id, name\n",
        "# Sorted by name, id\n",
        "#columns,id,name\n#\n",
        "# key,id\n# text,name\n",
        "# Columns, id, name\nTitle\n",
        '# He said,"no\n#\n',
    ],
)
def test_a_comment_above_the_header_is_skipped(comment):
    assert rows_of(comment + TABLE) == {"7": ADA}
    assert read(comment + TABLE, Columns.chosen("id", "name")) == ({"7": "Ada"}, [])


@pytest.mark.parametrize("comment_lines", [0, 150])
@pytest.mark.parametrize(
    "text",
    [
        "#,id\n1,7\n",
        "# of legs,id\n4,7\n",
        "#, id\n4,7\n",
        '#, id, b\n"4\n",7,x\n',
        "#colour,id\n#fff,7\n",
        "#tag,id,language\n#a,7,en\nb,8,id\n",
        '#,"first\nname",id\n1,Ada,7\n',
        '#colour, id, b\n#fff, 7, "x\ny"\n',
        "#code,id,end\nx,7\n",
        "#code, id, end\nx, 7\n",
    ],
)
def test_a_header_and_its_rows_may_begin_like_a_comment(text, comment_lines):
    expected = csv.DictReader(io.StringIO(text), restval="", skipinitialspace=True)
    assert list(rows_of("## About\n" * comment_lines + text).values()) == list(expected)


@pytest.mark.parametrize("text", [TABLE + "# The end\n", "name,id\nAda,7\n#end\n"])
def test_a_comment_below_the_header_is_skipped_with_a_warning(text):
    assert rows_of(text) == {"7": ADA}
    assert notes_of(text) == ["warning: line 3: the line was skipped as a comment"]


def test_a_comment_that_has_all_cells_is_loaded_with_a_warning():
    warning = "warning: line 3: the line looks like a comment, but was loaded as a row"
    assert notes_of(TABLE + "# exported Jan 1, 2027\n") == [warning]


def test_a_footnote_with_a_comma_is_no_short_row():
    with pytest.raises(BadRecord, match="delete the line if it is no row"):
        rows_of("id,name,end\n7,Ada\nSource: census, 2020\n")
    assert rows_of("id, name, end\n7, Ada\n") == {"7": ADA | {"end": ""}}


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize(
    "document",
    [
        {"items": [ADA]},
        {"id": [ADA]},
        {"errors": [], "links": [{"rel": "self"}], "tags": ["id"], "data": {"items": [ADA]}},
        {"owner": {"id": 1, "teams": [{"id": 2}]}, "items": [ADA]},
    ],
)
def test_the_one_array_of_rows_in_an_object_loads_unless_it_is_truncated(document, indent):
    text = json.dumps(document, indent=indent)
    assert rows_of(text) == {"7": ADA}
    assert read(text, Columns.chosen("id", "name"))[0] == {"7": "Ada"}
    for length in range(1, len(text)):
        with pytest.raises(BadRecord):
            rows_of(text[:length])


def test_the_array_and_the_fields_around_it_are_named():
    assert notes_of('{"next": 2, "data": {"total": 1, "items": [{"ID": 7}]}}') == [
        "the rows were read from the array 'data.items'",
        "these fields of it were ignored: 'next', 'total'",
    ]
    assert rows_of('{"items": []}') == {}


def test_a_line_with_the_keys_field_is_a_row_even_if_it_contains_rows():
    row = {"id": "1", "items": [ADA]}
    assert rows_of(json.dumps(row)) == {"1": row}
    assert "loaded as one row" in notes_of(json.dumps(row))[0]
    assert notes_of(json.dumps(row) + '\n{"id": 2}') == notes_of('{"id": 2}') == []


@pytest.mark.parametrize("key", [" 7", "7 ", "7\N{NO-BREAK SPACE}"])
def test_spaces_around_a_key_are_kept_with_one_warning(key):
    table = f"key,value\n{key},1\na b,2\n"
    array = json.dumps([{"key": "a b"}, {"key": key}])
    for text, columns in (
        (table, Columns()),
        (table, Columns.whole_row("key")),
        (array, Columns.whole_row("key")),
    ):
        values, (note,) = read(text, columns)
        assert key in values and " 2: the key has spaces around it" in note
    for dump in (f"key,value,ttl,encoding\n{key},1,,\n", json.dumps({"key": key, "value": "1"})):
        assert read(dump, Columns()) == ({key: "1"}, [])


@pytest.mark.parametrize(
    ("text", "remedy", "repaired", "options"),
    [
        ("id,a,b\n7,x", "end it with a line break", "id,a,b\n7,x\n", {}),
        ("id,a\n7,x\nNew York\n", "add a ','", "id,a\n7,x\nNew York,\n", {}),
        ("id,a\nx,7,y\n", "begin the header with a ','", ",id,a\nx,7,y\n", {}),
        ("no,id,a\n1,x,ID\n2,7,\n", "rename the key's column", "no,nr,a\n1,x,ID\n2,7,\n", {"key": "nr"}),
        ("# id,a\n7,x\n", "`#` before a name is part of it", None, {"key": "# id"}),
        ('id,a\n7,"Weird" Al\n', "--dialect plain", None, {"dialect": "plain"}),
        ("[Report]\n" + TABLE, "--format csv", None, {"file_format": "csv"}),
        (TABLE.encode("utf-16-le").decode(), "--encoding utf-16-le", None, {"encoding": "utf-16-le"}),
    ],
)
def test_the_remedy_in_an_error_works(text, remedy, repaired, options):
    with pytest.raises((BadRecord, UnreadableText), match=remedy):
        rows_of(text)
    assert "7" in rows_of(repaired or text, **options)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("# Only\n# a comment\n", "line 1: no header"),
        pytest.param("#\n" * 10_100 + TABLE, "line 10001: no header", id="an endless comment"),
        ("# It has no name, id, or age\nnr,a\n1,2\n", "line 2: no header"),
        *(
            (f"id,a,b\n{line}\n", "line 2: .* delete the line")
            for line in ("(1 row)", "7;x;y", "\x1a", "# a,b")
        ),
        ("a,id\nx\n", "line 2: .* lacks its key"),
        ('{"a": [{"id": 1}], "b": [{"id": 2}]}', r"""both 'a' and 'b' have rows: .*`jq -c '\."a"\[\]'`"""),
        ('{"a": [{"id": 1}]}\n{"a": [{"id": 2}]}', "line 1: .* a page of rows"),
        ('{"id": 1,\n"a": [{"id": 2}]}', "both the object and the rows in 'a'"),
        ('{"a": [{"nr": 1}, {"id": 2}]}', "record 1: it has no field 'id'"),
        ('{\n"a": [{"nr": 1}]}', "No array in it has objects with the field 'id'"),
        ('{"items": [], "total": 0}', r"""'items' is empty.*`jq -c '\."items"\[\]'`"""),
        ('{"total": 0,\n"data": {"items": []}}', "'data.items' is empty"),
        ('{"a": {"id": 1, "tags": []}}', "a map of rows"),
        ('{"error": "denied", "details": []}', "it has no field 'id'"),
        ('{"header": {}, "kvs": [{"id": "YQ=="}]}', "it has no field 'id'"),
        ('{\n"a": [\n{"id" 1}]}', "line 3: this is not JSON: Expecting ':' delimiter$"),
        ('{"id": 1\n{"id": 2}', "line 2: .* begins in line 1"),
        ('{\n"id": 1}\n{\n"id": 2}', "line 3: .* a series of objects"),
    ],
)
def test_a_bad_or_ambiguous_table_is_rejected(text, reason):
    with pytest.raises(BadRecord, match=reason):
        rows_of(text)


def random_text(chance):
    return "".join(chance.choices('a1é ,;|\t\n"#\\', k=chance.choice([0, 0, 1, 5])))


def test_random_tables_have_the_rows_that_pythons_csv_reads():
    for seed in range(300):
        chance = random.Random(seed)
        names = ["id", *"abcd"[: chance.randint(1, 4)]]
        chance.shuffle(names)
        if chance.random() < 0.5:
            names.insert(0, "")
        separator, saved = chance.choice(",;\t|"), io.StringIO()
        writer = csv.writer(
            saved, delimiter=separator, quoting=chance.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        )
        writer.writerow(names)
        is_ambiguous = False
        for number in range(6):
            cells = [str(number) if name in ("", "id") else random_text(chance) for name in names]
            while not cells[-1] and chance.random() < 0.8:
                cells.pop()
            writer.writerow(cells)
            if len(cells) < len(names) and re.match(r" *#+(\s|$)", cells[0]):
                is_ambiguous = True  # This row could be a comment.
        saved.seek(0)
        rows = csv.DictReader(saved, delimiter=separator, restval="")
        expected = {row["id"]: {name or "column 1": cell for name, cell in row.items()} for row in rows}
        comment = "# By name, id, and age\n" * chance.choice([0, 1, 120])
        with pytest.raises(BadRecord, match="if it is no row") if is_ambiguous else nullcontext():
            assert rows_of(comment + saved.getvalue(), dialect="quoted") == expected, seed


def test_random_documents_have_the_rows_that_pythons_json_wrote():
    for seed in range(200):
        chance = random.Random(seed)
        rows = [{"id": number, random_text(chance): [{"id": chance.random()}, None]} for number in range(3)]
        document = rows
        for _ in range(chance.randint(0, 3)):
            document = {"before": [random_text(chance)], random_text(chance): document, "after": {}}
        text = json.dumps(document, indent=chance.choice([None, 0, 2]), ensure_ascii=chance.random() < 0.5)
        assert rows_of(text) == {str(row["id"]): row for row in rows}, seed
