"""Text files are read as people, editors and Windows save them, and an error says where the cause is."""

import codecs

import pytest

from shardkv.wire.util.text_files import UnreadableText, decode_text, read_entries, read_text
from tests.helpers.saved_files import FORMS, forms

TEXT = 'put a 1\n# ü €\nput "ö" 2\n'


@pytest.mark.parametrize("form", FORMS)
def test_a_text_has_the_same_lines_however_it_was_saved(form, tmp_path):
    (tmp_path / "file").write_bytes(forms(TEXT)[form])
    lines = read_text(tmp_path / "file").split("\n")
    assert list(filter(None, map(str.rstrip, lines))) == TEXT.splitlines()


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"one\ncaf\xe9\n", "file, line 2: this is not UTF-8: save the file as UTF-8"),
        (codecs.BOM_UTF8 + b"one\rtwo\r\n\xe9\n", "file, line 3: this is not UTF-8: save"),
        (codecs.BOM_UTF32_BE + b"\0\0\0\n\xff\0\0\0", "file, line 2: this is not UTF-32"),
        ("one\ntwo".encode("utf-16-le"), "file, line 1: text cannot have a zero byte"),
        (codecs.BOM_UTF16_LE + b"a\0\n\0b", "file, line 2: this is not UTF-16"),
        (b"x" * 101, "file is too large: the limit is 100 bytes"),
    ],
)
def test_what_cannot_be_read_is_named_by_file_line_and_cause(data, message, tmp_path):
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(UnreadableText) as refused:
        read_text(tmp_path / "file", 100)
    assert str(refused.value).startswith(f"{tmp_path}/{message}")


def test_a_missing_file_is_distinguished_from_a_corrupt_one(tmp_path):
    with pytest.raises(UnreadableText, match="No such file or directory") as refused:
        read_text(tmp_path / "none")
    assert isinstance(refused.value.__cause__, FileNotFoundError)


def test_scripts_keep_bytes_that_are_no_text():
    assert (
        decode_text(b"put k \xff\0\n", "-", allow_binary=True).encode(errors="surrogateescape")
        == b"put k \xff\0\n"
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_script_may_have_a_byte_order_mark(encoding):
    assert decode_text("put ö 1\r\n".encode(encoding), "-", allow_binary=True) == "put ö 1\n"


def test_an_entry_is_a_line_without_its_comments_and_blanks(tmp_path):
    (tmp_path / "token").write_bytes(codecs.BOM_UTF8 + b"# of the app\r\n\r\n abc \r\n\t\r\ndef")
    assert read_entries(tmp_path / "token") == [(3, "abc"), (5, "def")]
