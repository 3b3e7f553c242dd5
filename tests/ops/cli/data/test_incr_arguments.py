"""`incr` tells arguments that begin with a dash from unknown options."""

from unittest import mock

import pytest
from click.testing import CliRunner

from shardkv import ShardClerk
from shardkv_ops.cli.main import main
from tests.doubles import double_of
from tests.helpers.refusals import assert_refused


@pytest.fixture
def clerk():
    clerk = double_of(ShardClerk, incr=lambda key, by, ttl: by)
    with mock.patch("shardkv_ops.cli.data.keys.open_clerk", autospec=True) as open_clerk:
        open_clerk.return_value.__enter__.return_value = clerk
        yield clerk


@pytest.mark.parametrize("line", ["--by", "--by 5", "--by=5", "--by 5 k", "k -3 --by", "--ttl 5 --by -- 5"])
def test_an_unknown_long_option_is_rejected(clerk, line):
    assert_refused(CliRunner().invoke(main, f"incr {line}"), 2, "No such option '--by'")
    clerk.incr.assert_not_called()


@pytest.mark.parametrize(
    ("line", "key", "by", "ttl"),
    [
        ("k -3", b"k", -3, None),
        ("-5 -3", b"-5", -3, None),
        ("-key", b"-key", 1, None),
        ("a--b -o json", b"a--b", 1, None),
        ("-- --by 5", b"--by", 5, None),
        ("k -- -3", b"k", -3, None),
        ("--ttl=5 k -3", b"k", -3, 5),
        ("--ttl 5 -- --ttl", b"--ttl", 1, 5),
        ("--user --name k", b"k", 1, None),
    ],
)
def test_other_words_with_dashes_are_accepted(clerk, line, key, by, ttl):
    result = CliRunner().invoke(main, f"incr {line}")
    assert result.exit_code == 0, result.output
    clerk.incr.assert_called_once_with(key, by, ttl=ttl)
