"""Lines of `shardkv tx` are split like those of a shell, and their values may be as large as any."""

import os
import shlex
import subprocess
import sys
import time
from unittest.mock import Mock, patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from shardkv_ops.cli.data.transactions import STATEMENTS, parse_line, split_words


@given(st.text("ab \t'\"\\\u00a0", max_size=12))
def test_scripts_are_split_into_words_as_a_shell_does(line: str) -> None:
    found: list[list[str] | None] = []
    for split in (split_words, shlex.split):
        try:
            found.append(split(line))
        except ValueError:
            found.append(None)
    assert found[0] == found[1]


def test_a_comment_begins_where_a_word_would() -> None:
    assert split_words("put a#b '#c' # d 'e") == ["put", "a#b", "#c"]


@pytest.mark.processes
def test_a_script_has_its_own_bytes_whatever_the_terminal_s_encoding_is() -> None:
    program = "\n".join((
        "from shardkv_ops.cli.data.transactions import STATEMENTS, parse_line",
        "STATEMENTS['put'] = (lambda steps, *said: print(*said), 'KEY VALUE')",
        "parse_line(None, 'put gr\\xfc\\xdfe \\udcff')",
    ))  # fmt: skip
    old = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}
    result = subprocess.run(
        [sys.executable, "-c", program], env=os.environ | old, capture_output=True, text=True
    )
    assert result.stdout == f"{'grüße'.encode()} {bytes([255])}\n", result.stderr


@pytest.mark.costly
def test_a_script_with_a_value_of_a_megabyte_is_parsed_in_seconds() -> None:
    for value in ("x" * (1 << 20), "\\x" * (1 << 20), f'"{"x" * (1 << 20)}"'):
        began = time.process_time()
        assert split_words(f"put key {value}") == ["put", "key", "x" * (1 << 20)]
        assert time.process_time() - began < 10


def test_a_time_may_have_a_unit() -> None:
    steps = Mock()
    with patch.dict(STATEMENTS, expire=(lambda steps, *arguments: steps(*arguments), "KEY SECONDS")):
        parse_line(steps, "expire a 5m")
        steps.assert_called_once_with(b"a", 300)
        with pytest.raises(ValueError, match="'soon' is no time"):
            parse_line(steps, "expire a soon")
