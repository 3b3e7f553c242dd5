"""Tables load in the forms that common programs write. An ambiguous one gets a remedy that works."""

import csv
import io
import json
import random
import re
from contextlib import nullcontext, suppress

import pytest

from shardkv.wire.util.text_files import UnreadableText
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.records import BadRecord, Columns, Report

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


@pytest.mark.parametrize(
    "text",
    [
        "id,name,state\n6,Al,NY\n7,Ada,ID\n",
        "id,name,state\n6,Al\n\n7,id,name\n",
        "name,id\nBob,bob\nID,ada\n",
        "id,name\nbob,Bob\nid,Ada\n",
        "id,state,end\n" + "1,NY\n" * 101 + "b,ID\n",
    ],
)
def test_a_later_row_that_contains_the_name_of_a_column_is_data(text):
    assert rows_of(text) == {row["id"]: row for row in csv.DictReader(io.StringIO(text), restval="")}
    assert list(read(text, Columns.chosen("id", "id"))[0]) == list(rows_of(text))


@pytest.mark.parametrize(("rows_above", "warns"), [(99, True), (100, False)])
def test_only_a_row_near_the_top_that_names_the_keys_column_gets_a_warning(rows_above, warns):
    text = "id,state\n" + "1,NY\n" * rows_above + "b,ID\n"
    assert ["give --header-line" in note for note in notes_of(text)] == [True] * warns
    assert not read(text, Columns.whole_row("id"), header_line=1)[1]


@pytest.mark.parametrize(
    "title",
    [
        "ID,export",
        "Sorted by,ID",
        "Sorted by:,ID,\n,,",
        "Customers by name, ID\n",
        "Customers by name, ID, city\nMay 1, 2024\n",
        "ID;export\nJanuary",
        "ID",
        "#,ID\nJanuary,",
        "Sorted by,ID\n# By hand,today",
        '"Our\ncustomers",ID',
    ],
)
@pytest.mark.parametrize("table", ["name,id\nAda,7\n", "id;name\n7;Ada\n", '"name", "id"\nAda, 7\n'])
def test_two_possible_headers_are_named_and_the_option_chooses_one(title, table):
    text, line = f"\n{title}\n{table}", title.count("\n") + 3
    with pytest.raises(BadRecord, match=f"both line 2 and line {line} could be the header: give --header-line"):
        rows_of(text)
    assert rows_of(text, header_line=line) == {"7": ADA}


def test_a_title_with_both_names_is_not_taken_for_the_header_of_pairs():
    text = "key,value,export\nvalue,note,key\n1,x,a\n"
    with pytest.raises(BadRecord, match="both line 1 and line 2 could be the header"):
        read(text, Columns.chosen("key", "value"))
    assert read(text, Columns.chosen("key", "value"), header_line=2)[0] == {"a": "1"}


def test_a_header_that_is_wider_than_its_title_of_several_rows_is_named():
    with pytest.raises(BadRecord, match=r"cell 3 is under a column without a name.*both line 1 and line 4"):
        rows_of("Sorted by,ID\nDate,today\n\nid,name,state\n7,Ada,NY\n")


@pytest.mark.parametrize(
    "text", ["id,name,state\n7,Ada,ID\n", "state,id\n\nID,boise\n", "# of legs,id\n4,ID\n"]
)
def test_a_first_row_that_could_be_the_header_loads_with_the_option(text):
    with pytest.raises(BadRecord, match="give --header-line 1 or"):
        rows_of(text)
    assert list(rows_of(text, header_line=1).values()) == list(csv.DictReader(io.StringIO(text)))


@pytest.mark.parametrize("title", ["[Report]\n", "6,Al\n", 'He said "no\n', "# a\n\n", "Title\n" * 500])
def test_the_option_skips_any_lines_above_the_header(title):
    line = title.count("\n") + 1
    assert rows_of(title + TABLE, header_line=line) == {"7": ADA}
    with pytest.raises(BadRecord, match=f"line {line + 2}: cell 3"):
        rows_of(title + TABLE + "8,Bob,x\n", header_line=line)


@pytest.mark.parametrize(
    ("line", "reason"), [(1, "is blank"), (3, "'7,Ada', which does not name 'id'"), (4, "does not exist")]
)
def test_the_option_must_give_a_line_that_names_the_columns(line, reason):
    with pytest.raises(BadRecord, match=f"line {line}: .*{reason}"):
        rows_of("\n" + TABLE, header_line=line)


@pytest.mark.parametrize("row", ["8,Bob", '8,"B,\nb"', "# 8,Bob"])
def test_a_file_that_is_truncated_before_the_last_cell_is_rejected(row):
    for length in range(1, len(row) + 1):
        with pytest.raises(BadRecord, match="line 3"):
            rows_of("id,name,end\n7,Ada\n" + row[:length])


@pytest.mark.parametrize(
    "comment",
    [
        pytest.param("# About this file\n" * 20_000, id="a long one"),
        pytest.param('#About\n\n"# a, b",\n' * 200 + "Title\n", id="saved by a spreadsheet"),
        "# Columns, id, name\n",
        "# Sorted by name, id\n",
        "# key,id\n# text,name\n",
        "# Columns, id, name\nTitle\n",
        '# He said,"no\n#\n',
    ],
)
def test_a_comment_above_the_header_is_skipped(comment):
    assert rows_of(comment + TABLE) == {"7": ADA}
    values, notes = read(comment + TABLE, Columns.chosen("id", "name"))
    assert values == {"7": "Ada"} and notes[0].startswith("line 1 is above the header, and was skipped")


@pytest.mark.parametrize("options", [{}, {"header_line": 26}])
def test_the_skipped_lines_are_quoted_and_then_counted(options):
    _, notes = read("Title\n,\n" + "# Text\n" * 22 + "\n" + TABLE, Columns.whole_row("id"), **options)
    assert notes[:2] == [
        "line 1 is above the header, and was skipped: 'Title'",
        "line 3 is above the header, and was skipped: '# Text'",
    ]
    assert notes[20:] == ["3 further lines were skipped, up to line 24"]


@pytest.mark.parametrize(
    "above",
    ["apple,", "Customers, by number", '1,"a, b"', "1,a\n,", "1,a\nTitle", "#fff,white", "#a,b\n# Text"],
)
@pytest.mark.parametrize("columns", [Columns.whole_row("id"), Columns.chosen("id", "name")])
def test_any_line_above_the_header_that_could_be_data_needs_the_option(above, columns):
    text, line = f"{above}\n{TABLE}", above.count("\n") + 2
    with pytest.raises(BadRecord, match=f"line 1: this row is above the header.* --header-line {line} "):
        read(text, columns)
    assert list(read(text, columns, header_line=line)[0]) == ["7"]


@pytest.mark.parametrize("text", ["\tid\n0\t7\n", "id\t\n7\t\n", "id, old;id;a\n1;7;x\n"])
def test_the_separator_is_the_one_that_gives_the_header_most_columns(text):
    assert list(rows_of(text)) == ["7"]


@pytest.mark.parametrize("title", ["", "Texts\n"])
def test_an_unnamed_column_can_be_chosen(title):
    text = f"{title},en,,de\nhi,Hello,x,Hallo\n"
    values, notes = read(text, Columns.chosen("column 1", "en"))
    assert values == {"hi": "Hello"} and notes[-1] == "these fields of it were ignored: 'column 3', 'de'"
    assert read(text, Columns.chosen("de", "Column 3"))[0] == {"Hallo": "x"}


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
        ("no,id,a\n1,x,ID\n2,7,\n", "--header-line 1", None, {"header_line": 1}),
        ("6,Al\n" + TABLE, "--header-line 2", None, {"header_line": 2}),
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
        ("# Only\n# a comment\n", "line 2: no header"),
        ("# It has no name, id, or age\nnr,a\n1,2\n", "line 2: no header"),
        *(
            (f"id,a,b\n{line}\n", "line 2: .* delete the line")
            for line in ("(1 row)", "7;x;y", "\x1a", "# a,b")
        ),
        ("a,id\nx\n", "line 2: .* lacks its key"),
        ('{"a": [{"id": 1}], "b": [{"id": 2}]}', "both 'a' and 'b' have rows"),
        ('{"a": [{"id": 1}]}\n{"a": [{"id": 2}]}', "line 1: .* further lines follow its array"),
        ('{"id": 1,\n"a": [{"id": 2}]}', "both the object and the rows in 'a'"),
        ('{"a": [{"nr": 1}, {"id": 2}]}', "record 1: it has no field 'id'"),
        ('{\n"a": [{"nr": 1}]}', "no array in it has objects with the field 'id'"),
        ('{"items": [], "total": 0}', "it has no field 'id'"),
        ('{"total": 0,\n"data": {"items": []}}', "no array in it"),
        ('{"a": {"id": 1, "tags": []}}', "it has no field 'id'"),
        ('{"error": "denied", "details": []}', "it has no field 'id'"),
        ('{"header": {}, "kvs": [{"id": "YQ=="}]}', "it has no field 'id'"),
        ('{\n"a": [\n{"id" 1}]}', "line 3: this is not JSON: Expecting ':' delimiter$"),
        ('{"id": 1\n{"id": 2}', "line 2: .* begins in line 1"),
        ('{\n"id": 1}\n{\n"id": 2}', "line 3: .* one object on each line"),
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


def test_a_random_table_gives_all_of_its_rows_or_an_error_wherever_its_header_is():
    loaded = 0
    for seed in range(600):
        chance, saved = random.Random(seed), io.StringIO()
        names = chance.sample(["id", "name", "a"], k=3)
        rows = [{name: random_text(chance) for name in names} for _ in range(3)]
        for number, row in enumerate(rows):
            row["id"] = f"{chance.choice(['', '#'])}{number}"
            row[names[0]] = row[names[0]].replace("#", "#x")  # Otherwise the row could be a comment.
        lines, at = [list(row.values()) for row in rows], chance.randrange(4)
        lines.insert(at, names)
        separator = chance.choice(",;\t|")
        if separator in "\t|" and chance.random() < 0.5 and not any("\n" in "".join(line) for line in lines):
            saved.writelines(
                separator.join(cell.replace(separator, "") for cell in line) + "\n" for line in lines
            )
            rows = [{name: cell.replace(separator, "") for name, cell in row.items()} for row in rows]
        else:
            csv.writer(saved, delimiter=separator).writerows(lines)
        with suppress(BadRecord):
            values, _ = read(saved.getvalue(), Columns.chosen("id", "name"))
            assert values == {row["id"]: row["name"] for row in rows}, seed
            assert rows_of(saved.getvalue()) == {row["id"]: row for row in rows}, seed
            loaded += 1
    assert loaded > 60


def test_random_documents_have_the_rows_that_pythons_json_wrote():
    for seed in range(200):
        chance = random.Random(seed)
        rows = [{"id": number, random_text(chance): [{"id": chance.random()}, None]} for number in range(3)]
        document = rows
        for _ in range(chance.randint(0, 3)):
            document = {"before": [random_text(chance)], random_text(chance): document, "after": {}}
        text = json.dumps(document, indent=chance.choice([None, 0, 2]), ensure_ascii=chance.random() < 0.5)
        assert rows_of(text) == {str(row["id"]): row for row in rows}, seed
