"""`load --format map` and `load --no-header` read files that have nothing but keys and values."""

import csv
import io
import json
import subprocess
from contextlib import nullcontext
from random import Random

import pytest
from click.testing import CliRunner

from shardkv.testing import SHARDKV
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.records import BadRecord, Columns, Report
from shardkv_ops.cli.main import main

MAP, NO_HEADER = {"file_format": "map"}, {"has_header": False}


def read(text, **options):
    records = read_records(io.BytesIO(text.encode()), "it", **options)
    return [(record.key.decode(), record.value.decode()) for record in records]


def random_text(chance):
    return "".join(chance.choices('aA1é ,;|\t\n"#\\{', k=chance.choice([0, 1, 5])))


def test_random_maps_have_the_members_that_pythons_json_wrote():
    for seed in range(200):
        chance = Random(seed)
        names = ["key", "Key", "value", "ttl", "flags", *(random_text(chance) for _ in range(4))]
        members = {name: chance.choice([random_text(chance), 1.5, False, [{"key": None}]]) for name in names}
        text = json.dumps(members, indent=chance.choice([None, 0, 2]), ensure_ascii=chance.random() < 0.5)
        assert read(text, **MAP) == [
            (name, value if isinstance(value, str) else json.dumps(value, separators=(",", ":")))
            for name, value in members.items()
        ], seed
        with pytest.raises(BadRecord):
            read(text[: chance.randrange(1, len(text))], **MAP)


def test_random_rows_are_those_that_pythons_csv_wrote_unless_the_separator_is_ambiguous():
    for seed in range(300):
        chance, saved = Random(seed), io.StringIO()
        rows = [(f"k{random_text(chance)}", random_text(chance)) for _ in range(chance.randint(1, 6))]
        separator, quoting = chance.choice(",;\t|"), chance.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
        csv.writer(saved, delimiter=separator, quoting=quoting).writerows(rows)
        unquoted = ["".join(cell for cell in row if not {separator, '"', "\n"} & set(cell)) for row in rows]
        in_all_rows = set(",;\t|").intersection(*unquoted)
        is_ambiguous = in_all_rows and quoting == csv.QUOTE_MINIMAL
        with pytest.raises(BadRecord, match="the separator may be") if is_ambiguous else nullcontext():
            assert read(saved.getvalue(), dialect="quoted", **NO_HEADER) == rows, seed


@pytest.mark.parametrize(
    ("text", "options", "pairs"),
    [
        ('{"a": 19.90, "b": {"base64": "YQ=="}, "c": ""}', MAP, [("a", "19.90"), ("b", "a"), ("c", "")]),
        ("{}", MAP, []),
        ("\na;1,5\n\n;\nb;;\na;2\n", NO_HEADER, [("a", "1,5"), ("b", ""), ("a", "2")]),
        ("key,1\nvalue,ttl\n#fff,white", NO_HEADER, [("key", "1"), ("value", "ttl"), ("#fff", "white")]),
        ('"A=1",2\n', NO_HEADER, [("A=1", "2")]),
        ("{user}:1,x\n", NO_HEADER | {"file_format": "csv"}, [("{user}:1", "x")]),
        ("a\t1,5\n", NO_HEADER | {"file_format": "tsv"}, [("a", "1,5")]),
        ("a\tx\\ty\n", NO_HEADER | {"dialect": "backslash"}, [("a", "x\ty")]),
    ],
)
def test_each_form_of_a_file_of_pairs_yields_all_pairs(text, options, pairs):
    assert read(text, **options) == pairs


@pytest.mark.parametrize(
    ("text", "options", "reason"),
    [
        ('{"a": 1, "b": 2, "a": 1}', MAP, "record 3: 'a': an earlier record has this key too"),
        ('{"a": 1, "b": null}', MAP, "record 2: 'b': its value is null"),
        ('{"\\ud800": 1}', MAP, "record 1: .* unpaired surrogate"),
        ('[{"a": 1}]', MAP, "line 1: --format map needs one object"),
        ('{"a": 1}\n{"b": 2}', MAP, "line 2: .* only one object"),
        ("A=1\n", MAP, "line 1: this is not JSON"),
        ("a,1\nb,2,60\n", NO_HEADER, "line 2: it has 3 cells, but --no-header"),
        ("a,1\nb\n", NO_HEADER, "line 2: it has no value"),
        ("a\nb\n", NO_HEADER, "line 1: it has no value"),
        ("a;1,5\nb;2,5\n", NO_HEADER, "line 1: the separator may be ',' or ';'"),
        ("Key,Value\na,1\n", NO_HEADER, "line 1: this row looks like a header"),
        ('{"key":"a","value":"1"}\n', NO_HEADER, "line 1: this looks like JSON"),
        *(
            (f"{line}\n", NO_HEADER, "line 1: this looks like a comment or a setting")
            for line in ("HOSTS=a,b", "export HOSTS=a,b", "sep=;", "# Hosts, ports")
        ),
    ],
)
def test_a_bad_or_ambiguous_file_is_rejected(text, options, reason):
    with pytest.raises(BadRecord, match=reason):
        read(text, **options)


@pytest.mark.parametrize(
    ("text", "is_named"),
    [
        ('{"key": "secret", "host": "a"}', True),
        ('{"Host": "a", "host": "b"}\n\n', True),
        ('{"key": "a", "value": "1", "ttl": "soon"}', False),
        ('{"host": "a"}\n{"host": "b"}', False),
    ],
)
def test_the_error_names_the_map_format_only_for_a_file_that_may_be_a_map(text, is_named):
    with pytest.raises(BadRecord) as raised:
        read(text)
    assert ("--format map" in str(raised.value)) == is_named


@pytest.mark.parametrize(("text", "options"), [(" a,1", NO_HEADER), ('{"a ": 1}', MAP)])
def test_spaces_are_kept_with_a_warning(text, options):
    report = Report()
    assert " " in "".join(*read(text, report=report, **options))
    assert "kept" in report.notes[0]


@pytest.mark.parametrize("row", ['"Order", "Bestellen"', 'Order,  "Bestellen"', '"Order",\t"Bestellen"'])
@pytest.mark.parametrize(
    ("first", "options"),
    [("a,1", NO_HEADER), ("key,value", {}), ("id,text", {"columns": Columns.whole_row("id")})],
)
def test_quotation_marks_after_a_space_are_rejected(first, options, row):
    with pytest.raises(BadRecord, match="line 4: a space precedes a cell's quotation marks"):
        read(f'{first}\n"Cart","Korb\n"\n{row}\n', **options)


def test_a_space_after_the_separator_needs_a_header_or_the_dialect():
    with pytest.raises(BadRecord, match=r"line 1: a space follows .* --dialect quoted .* `key, value`"):
        read("a, 1\n", **NO_HEADER)
    assert read("a, 1\n", dialect="quoted", **NO_HEADER) == [("a", " 1")]
    assert read("key, value\na, 1\n") == [("a", "1")]


def test_random_concatenated_files_lose_only_their_byte_order_marks():
    for seed in range(100):
        chance, saved = Random(seed), io.StringIO()
        writer = csv.writer(saved, quoting=chance.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]))
        rows = [(f"k{number}", chance.choice(["1", "\ufeff", "a\n\ufeffb"])) for number in range(4)]
        for row in rows:
            saved.write(chance.choice(["", "\ufeff"]))
            writer.writerow(row)
        assert read(saved.getvalue(), **NO_HEADER) == read("key,value\n" + saved.getvalue()) == rows, seed


@pytest.mark.parametrize(
    ("text", "options", "value"),
    [
        ('key,value\na," ""b"""\n', {}, ' "b"'),
        ('key,value\na,"b,\nc, ""d"""\n', {}, 'b,\nc, "d"'),
        ('key,value\na,say "b"\n', {}, 'say "b"'),
        ('key, value\na, "b"\n', {}, "b"),
        ('key,value\na, "b"\n', {"dialect": "plain"}, ' "b"'),
    ],
)
def test_other_quotation_marks_after_a_space_get_no_warning(text, options, value):
    report = Report()
    assert read(text, report=report, **options) == [("a", value)]
    assert not report.notes


@pytest.mark.parametrize(("text", "count"), [("Settings,\na,1\n", 1), ("a,1,\nb,\n", 0)])
def test_a_first_row_without_a_value_gets_a_warning(text, count):
    report = Report()
    assert len(read(text, report=report, **NO_HEADER)) == 2
    assert ["may be a title" in note for note in report.notes] == [True] * count


@pytest.mark.parametrize(
    "options",
    [
        *(f"--no-header {other}" for other in ("--format map", "--format jsonl", "--from x", "--row-key a")),
        *(
            f"--format map {other}"
            for other in ("--key-column a", "--value-column a", "--from x", "--ttl-column a")
        ),
        *(
            f"--header-line 2 {other}"
            for other in ("--no-header", "--format map", "--format jsonl", "--from x")
        ),
        "--ttl-column a --from x",
    ],
)
def test_conflicting_options_are_rejected(options):
    result = CliRunner().invoke(main, ["load", *options.split()])
    assert result.exit_code == 2 and options.split()[0] in result.stderr


@pytest.mark.processes
@pytest.mark.parametrize(
    ("option", "form", "pair", "bad"),
    [
        (
            "--format=jsonl",
            '%s{"key": "last", "value": 1}',
            '{"key": "k%d", "value": 1}\n',
            '{"key": "k", "val\n',
        ),
        ("--format=map", '{%s"last": 1}', '"k%d": 1,', '"": 1,'),
        ("--no-header", "%slast,1\n", "k%d,1\n", "k\n"),
    ],
)
def test_a_bad_pipe_changes_nothing_and_a_load_resumes(shardkv_clerk, option, form, pair, bad):
    def load(text, *options):
        command = [*SHARDKV, "load", option, "--under", "p/", *options]
        return subprocess.run(command, input=form % text, capture_output=True, text=True, timeout=60)

    good = "".join(pair % number for number in range(5000))  # This is more than one batch.
    failed = load(good + bad)
    assert failed.returncode == 1 and " 5001: " in failed.stderr
    assert shardkv_clerk.count() == 0
    assert load(good, "--after", "4999").returncode == 0
    assert dict(shardkv_clerk.scan()) == {b"p/k4999": b"1", b"p/last": b"1"}


def test_a_repeated_header_is_reported():
    report = Report()
    assert read("key,value,ttl\na,1,\nkey,value,ttl\nb,2,\n", report=report) == [("a", "1"), ("b", "2")]
    (note,) = report.notes
    assert "line 3" in note and "repeats the header" in note


def test_the_rule_of_a_markdown_table_is_no_row():
    with pytest.raises(BadRecord, match="Markdown"):
        read("|key|value|\n|--|:-:|\n|a|1|\n")
    assert read("|key|value|\n|a|1|\n|--|--|\n") == [("a", "1"), ("--", "--")]
