"""Differential tests: our readers and writers of records agree with the modules `json` and `csv`."""

import csv
import io
import json
import re
from random import Random

import pytest

from shardkv_addons.load_dump.csv_records import as_csv
from shardkv_addons.load_dump.exact_json import parse, serialize
from shardkv_addons.load_dump.files import read_records
from shardkv_addons.load_dump.json_records import as_json
from shardkv_addons.load_dump.records import Columns, to_base64

CASES = 1000
CHARACTERS = "aZ1é😀 ,\t\n\"'\\=-{}\x1f\x7f\u2028"


def random_text(chance):
    return "".join(chance.choices(CHARACTERS, k=chance.randrange(4)))


def random_entry(chance):
    key, value = (chance.choice([b"", b"", b"", b"\r", b"\xfb"]) + random_text(chance).encode() for _ in "kv")
    return key, value, chance.choice([None, 60, 0.01, 315359999.99])


def compact(value):
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"), sort_keys=True)


def csv_text(rows, separator=","):
    text = io.StringIO()
    csv.writer(text, delimiter=separator, lineterminator="\n").writerows(rows)
    return text.getvalue()


def test_a_dumped_line_is_what_json_writes():
    def field(data):
        return {"base64": to_base64(data)} if data.startswith(b"\xfb") else data.decode()

    chance = Random(1)
    for _ in range(CASES):
        key, value, ttl = random_entry(chance)
        fields = {"key": field(key), "value": field(value)} | ({"ttl": ttl} if ttl else {})
        assert as_json(key, value, ttl) == json.dumps(fields, ensure_ascii=False) + "\n"


@pytest.mark.parametrize("separator", ",\t")
@pytest.mark.parametrize("apostrophe", [False, True])
def test_a_dumped_table_is_quoted_as_by_csv_and_has_its_entries(separator, apostrophe):
    chance = Random(2)
    entries = [random_entry(chance) for _ in range(CASES)]
    header = csv_text([["key", "value", "ttl", "encoding"]], separator)
    text = header + "".join(as_csv(*entry, separator, apostrophe) for entry in entries)
    assert text == csv_text(csv.reader(io.StringIO(text), delimiter=separator), separator)
    records = read_records(io.BytesIO(text.encode()), "it")
    assert [(record.key, record.value, record.ttl) for record in records] == entries


def test_a_line_has_the_value_or_the_error_that_json_finds():
    chance = Random(3)
    for _ in range(CASES):
        line = json.dumps({random_text(chance): [None, True, False, {"b": random_text(chance), "": 7}]}) + "\n"
        at = chance.choice([0, -1, len(line), chance.randrange(len(line))])
        line = line[:at] + chance.choice(["", " ", "}", "{}", '"', "\n"]) + line[at:]
        try:
            expected = compact(json.loads(line))
        except json.JSONDecodeError as error:
            with pytest.raises(json.JSONDecodeError, match=re.escape(str(error))):
                parse(line)
        else:
            assert serialize(parse(line), sort_names=True) == expected


def test_a_row_has_the_bytes_that_json_writes():
    chance = Random(4)
    for _ in range(CASES // 10):
        names = ["ID", *chance.sample(["a", "a b", "a!", 'a"', "Z", "é", "\\"], 4)]
        rows = [{name: "x" + random_text(chance) for name in chance.sample(names, 5)} for _ in range(5)]
        expected = [(row["ID"], compact(row)) for row in rows]
        table = csv_text([names, *([row[name] for name in names] for row in rows)])
        for text in table, "".join(json.dumps(row) + "\n" for row in rows):
            records = read_records(io.BytesIO(text.encode()), "it", columns=Columns.whole_row("id"))
            assert [(record.key.decode(), record.value.decode()) for record in records] == expected
