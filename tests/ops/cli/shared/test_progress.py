"""Long commands show their progress on stderr, whether that is a terminal or not."""

import io
import sys
import threading

import pytest

from shardkv_addons.backup.cli.backup_options import counting_bytes
from shardkv_ops.admin.errors import Failed
from shardkv_ops.cli.shared import progress
from shardkv_ops.cli.shared.progress import Progress, counting_keys
from tests.helpers.waiting import until


@pytest.fixture
def screen(monkeypatch):
    """Returns a function that redirects stderr, and returns the new stream."""
    monkeypatch.setenv("TERM", "xterm")

    def redirect(is_terminal):
        stream = io.StringIO()
        stream.isatty = lambda: is_terminal
        monkeypatch.setattr(sys, "stderr", stream)
        monkeypatch.setattr(progress, "REDRAW_SECONDS" if is_terminal else "REPEAT_SECONDS", 0.01)
        monkeypatch.setattr(progress, "CHANGED_SECONDS", 0)
        return stream

    return redirect


def test_a_redirected_restore_prints_lines_even_while_it_is_stalled(screen):
    stderr = screen(is_terminal=False)
    with counting_bytes("loaded", "written") as (on_loaded, on_written):
        on_loaded(1000)
        on_loaded(2000)
        on_written(5)
        until(lambda: stderr.getvalue().count("3.0 kB loaded, 5 bytes written\n") > 1)
    assert "\x1b" not in stderr.getvalue()


def test_short_work_shows_nothing_and_leaves_no_thread(capsys):
    with counting_keys("counted") as count:
        count(5, b"")
    assert capsys.readouterr() == ("", "")
    assert "shardkv-progress" not in [thread.name for thread in threading.enumerate()]


def test_a_terminal_gets_a_bar_and_redirected_output_stays_apart(capsys, screen):
    stderr = screen(is_terminal=True)
    with counting_keys("dumped", fraction=lambda: 0.5) as count:
        count(1234, b"")
        until(lambda: "1,234 keys dumped" in stderr.getvalue())
        print("a key")
    assert capsys.readouterr().out == "a key\n" and "a key" not in stderr.getvalue()
    assert "\x1b[?25h" in stderr.getvalue(), "the cursor is shown again"


def test_json_output_gets_lines_even_on_a_terminal(screen):
    stderr = screen(is_terminal=True)
    with Progress("json") as shown:
        shown.show("waiting")
    assert stderr.getvalue() == "waiting\n"


@pytest.mark.parametrize("is_shown", [False, True])
def test_ctrl_c_reports_the_number_of_keys(is_shown):
    with (
        pytest.raises(Failed, match="interrupted: 7 keys were deleted: repeat it"),
        counting_keys("deleted", ": repeat it", is_shown=is_shown) as count,
    ):
        count(7, b"")
        assert ("shardkv-progress" in [thread.name for thread in threading.enumerate()]) == is_shown
        raise KeyboardInterrupt
