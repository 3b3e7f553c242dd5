"""The command `tx`, which runs a transaction script, and `admin tx`, which inspects two-phase commits.

Each line of a script is an expectation or a write.
"""

import re
from collections.abc import Callable
from typing import Any, BinaryIO

import click

from shardkv.client._sync.keys import Keys
from shardkv.client.core.requests import quoted
from shardkv.client.txn.atomic import AtomicBuilder
from shardkv.wire.util.text import plural
from shardkv.wire.util.text_files import UnreadableText, decode_text
from shardkv_ops.admin.data.undecided import Participant, group_by_transaction, query_undecided
from shardkv_ops.admin.errors import UNREACHABLE, Failed
from shardkv_ops.cli.shared.clerk import open_clerk
from shardkv_ops.cli.shared.common import parse_seconds
from shardkv_ops.cli.shared.options import cluster_options
from shardkv_ops.cli.shared.output import defer_json, print_json, print_line, print_table
from shardkv_ops.cli.shared.session import with_session

# The statements of a script by their first word, each with the method that adds it and its arguments.
STATEMENTS: dict[str, tuple[Callable[..., Any], str]] = {
    "expect": (AtomicBuilder.expect, "KEY VALUE"),
    "expect-absent": (AtomicBuilder.expect_absent, "KEY"),
    "put": (AtomicBuilder.put, "KEY VALUE"),
    "append": (AtomicBuilder.append, "KEY VALUE"),
    "delete": (AtomicBuilder.delete, "KEY"),
    "add": (AtomicBuilder.add, "KEY NUMBER"),
    "expire": (AtomicBuilder.expire, "KEY SECONDS"),
}
NUMBER = re.compile("[+-]?[0-9]{1,30}")
# One token of a line: blanks, plain characters, a single- or double-quoted string, or a backslash escape.
TOKEN = re.compile(r"""([ \t\r\n]+)|([^ \t\r\n'"\\]+)|'([^']*)'|"((?:[^"\\]|\\.)*)"|\\(.)""", re.DOTALL)
ESCAPED = re.compile(r"""\\(["\\])""")  # The escapes that are valid inside double quotes.


def split_words(line: str) -> list[str]:
    """Split a line into words, as a shell does. `#` begins a comment only at the start of a word.

    `shlex` would take a `#` inside a word for a comment, and would need minutes for a value of a megabyte.
    Raises ValueError.
    """
    words: list[list[str]] = []
    position, in_word = 0, False
    while position < len(line) and (in_word or line[position] != "#"):
        token = TOKEN.match(line, position)
        if token is None:
            raise ValueError("No escaped character" if line[position] == "\\" else "No closing quotation")
        position = token.end()
        blanks, plain, single, double, escaped = token.groups()
        if blanks is None:
            if not in_word:
                words.append([])
            words[-1].append(plain or single or escaped or ESCAPED.sub(r"\1", double or ""))
        in_word = blanks is None
    return ["".join(word) for word in words]


def encoded(word: str) -> bytes:
    """Return a word's bytes as they are in the script, whatever the terminal's encoding is."""
    return word.encode(errors="surrogateescape")


def parse_line(builder: AtomicBuilder, line: str) -> None:
    """Parse one line of a script, and add its statement to `builder`. Raises ValueError."""
    words = split_words(line)
    if not words:
        return
    if words[0] not in STATEMENTS:
        raise ValueError(f"{words[0]!r} is not one of {', '.join(STATEMENTS)}")
    add, signature = STATEMENTS[words[0]]
    if len(words) != 1 + len(signature.split()):
        raise ValueError(f"{words[0]} takes {signature}")
    if words[0] == "expire":
        add(builder, encoded(words[1]), parse_seconds(words[2]))
    elif words[0] == "add":
        if not NUMBER.fullmatch(words[2]):
            raise ValueError(f"{words[2]!r} is not a number")
        add(builder, encoded(words[1]), int(words[2]))
    else:
        add(builder, *map(encoded, words[1:]))


@click.command(
    epilog="\b\nA script has these statements, and comments that begin with #:\n"
    + "\n".join(f"  {word} {takes}" for word, (_, takes) in STATEMENTS.items())
)
@click.argument("script", type=click.File("rb"), default="-")
@cluster_options("ok")
def tx(script: BinaryIO, timeout: float, output: str) -> None:
    """Run the transaction in SCRIPT: all of its writes, or none. Exit with 1 if an expectation fails.

    SCRIPT is a file, or - for standard input. Each line is an expectation or a write. Quote words as in a
    shell.

    \b
    Example:
      printf 'expect stock 1\\nput stock 0\\nadd sold 1\\n' | shardkv tx
    """
    try:
        text = decode_text(script.read(), getattr(script, "name", "the script"), allow_binary=True)
    except UnreadableText as error:
        raise click.BadParameter(str(error), param_hint="SCRIPT") from None
    lines = text.split("\n")  # `splitlines` would also split at rarer characters, such as form feeds.
    with open_clerk(timeout, Keys) as clerk:
        builder = clerk.atomic()
        for number, line in enumerate(lines, 1):
            try:
                parse_line(builder, line)
            except ValueError as error:
                builder.close()
                raise click.BadParameter(f"line {number}: {error}", param_hint="SCRIPT") from None
        if builder.is_empty:
            raise click.BadParameter("it expects and writes nothing", param_hint="SCRIPT")
        if not builder.commit():
            assert builder.unexpected is not None
            raise Failed(
                f"nothing was done: key {quoted(builder.unexpected)} is not as expected", kind="Conflict"
            )
    if output == "json":
        print_json({"ok": True})


# ---- Undecided transactions, which hold key locks


COORDINATOR_SECONDS = 1.0  # A coordinator that is alive decides a transaction within this time.


@click.group()
def admin_tx() -> None:
    """List undecided transactions, or resolve one.

    \b
    Example:
      shardkv admin tx list
    """


def _wait_reason(participant: Participant) -> str:
    """Return why a participant is still waiting."""
    if participant["why"]:
        return participant["why"]
    return (
        "its client is at work"
        if participant["seconds"] < COORDINATOR_SECONDS
        else "its other parts are being asked"
    )


def _other_participants(participant: Participant) -> str:
    """Format the statuses of the transaction's other participants, as far as the leader has received them."""
    others = (str(number) for number in range(1, participant["parts"] + 1) if number != participant["part"])
    return ", ".join(f"{number} {participant['heard'].get(number, '?')}" for number in others)


@admin_tx.command("list")
@cluster_options("no_answer, transactions (no_answer: groups without a leader)")
def list_(timeout: float, output: str) -> None:
    """List the undecided transactions, the oldest first. They hold key locks.

    A transaction has a participant ("part") in each shard of its keys. It commits if all of them vote yes, and
    aborts otherwise.

    \b
    Example:
      shardkv admin tx list
    """
    replies, unreachable = with_session(lambda session: query_undecided(session, "", timeout))
    found = group_by_transaction(replies)
    if output == "json":
        transactions = [{"transaction": name, "waiting": parts} for name, parts in found.items()]
        print_json({"transactions": transactions, "no_answer": unreachable})
        return
    if found:
        print_table(
            ("transaction", "age", "group", "shard", "keys held", "other parts", "why it waits"),
            [
                (
                    name,
                    f"{participant['seconds']:.1f} s",
                    participant["group"],
                    participant["shard"],
                    participant["key"]
                    + (f" and {participant['keys'] - 1} more" if participant["keys"] > 1 else ""),
                    _other_participants(participant),
                    _wait_reason(participant),
                )
                for name, parts in found.items()
                for participant in parts
            ],
        )
    else:
        print_line("no transaction waits for a decision")
    if more := sum(reply["count"] - len(reply["parts"]) for reply in replies.values()):
        print_line(f"and {plural(more, 'younger part')}")
    for gid in unreachable:
        print_line(f"! group {gid} has no leader that replies")


@admin_tx.command()
@click.argument("transaction")
@cluster_options(
    "no_answer, ok, outcome, waiting (outcome is done, undone, or null if no group had locked keys)"
)
def resolve(transaction: str, timeout: float, output: str) -> None:
    """Resolve TRANSACTION now, from the statuses of its participants. `admin tx list` shows its name.

    The servers do this by themselves about a second after a client has died. They never guess: while a group is
    unreachable, the transaction may stay undecided. The command then exits with 1.

    \b
    Example:
      shardkv admin tx resolve 9f2c41d07be85a36c1e04d7a52b9f813-7
    """
    replies, unreachable = with_session(lambda session: query_undecided(session, transaction, timeout))
    waiting = group_by_transaction(replies).get(transaction, [])
    decisions = {decision for reply in replies.values() for decision in reply["decided"]}
    outcome = "done" if "COMMIT" in decisions else "undone" if decisions else None
    if output == "json":
        defer_json({"ok": not waiting, "outcome": outcome, "waiting": waiting, "no_answer": unreachable})
    if waiting:
        participant = waiting[0]
        held = (
            f"key {participant['key']!r} of shard {participant['shard']} (group {participant['group']}) stays "
            "held"
        )
        raise Failed(
            f"the transaction is not decided, and {held}: {_wait_reason(participant)}", kind="Undecided"
        )
    if not replies:
        raise Failed("no group has a leader that replies", UNREACHABLE)
    if output != "json":
        known = (
            f"the transaction is {outcome}"
            if outcome
            else "no group that replies holds keys for that transaction"
        )
        print_line(known)
