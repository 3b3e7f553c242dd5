"""The progress line of `--wait` and `up` says what clients can use, and what the command still waits for."""

from unittest import mock

import pytest

from shardkv_ops.cli.shared.progress import Progress
from shardkv_ops.cli.shared.waiting import show_waiting
from tests.ops.observe.two_groups import cluster, leader, row


@pytest.mark.parametrize(
    ("second", "line"),
    [
        (leader({2: row("SERVING", b"m")}, config_num=1), "2 of 2 shards serve: group 2 has yet to learn"),
        (leader({}), "1 of 2 shards serve: group 2 does not serve shard 2 yet"),
        (None, "1 of 2 shards serve: "),
    ],
)
def test_a_wait_counts_the_shards_that_clients_can_use(second, line, capsys):
    show_waiting(Progress("json"), cluster(leader({1: row("SERVING", b"", b"m", epoch=1)}), second))
    assert capsys.readouterr().err.startswith(f"waiting: {line}")


def test_a_shard_that_its_old_group_still_serves_is_not_called_unserved(capsys):
    source = leader({1: row("SERVING", b"", b"m", epoch=1), 2: row("SERVING", b"m", epoch=1)}, config_num=1)
    show_waiting(Progress("json"), cluster(source, leader({})))
    line = capsys.readouterr().err
    assert "2 of 2 shards serve" in line and "shard 2 is about to move to group 2" in line
    assert "does not serve" not in line


@pytest.mark.parametrize(
    ("text", "lines"), [("1 replica to move; it is replaced in {} s", 2), ("{} replicas to move", 6)]
)
def test_a_countdown_alone_does_not_repeat_a_progress_line_early(text, lines, capsys):
    progress = Progress("json")
    for now in range(0, 12, 2):
        with mock.patch("shardkv_ops.cli.shared.progress.time.monotonic", return_value=now):
            progress.show(text.format(1800 - now))
    assert len(capsys.readouterr().err.splitlines()) == lines
