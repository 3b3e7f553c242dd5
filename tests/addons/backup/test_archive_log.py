"""Each line of the archiver's log begins with its time."""

import logging
import re

from shardkv_addons.backup.cli.archive_log import log_note, logging_with_times


def test_notes_and_warnings_begin_with_their_time(capsys):
    with logging_with_times():
        log_note("a note")
        logging.getLogger("shardkv.backup.archiving.archiver").warning("group %d is slow", 3)
    assert re.fullmatch(r"\S+T\S+Z backup: a note\n\S+T\S+Z group 3 is slow\n", capsys.readouterr().err)
