"""Reads the commands and messages that a procedure of the manual quotes within its sentences."""

import re
import shlex

from tests.check.sources import ROOT


class Procedure:
    def __init__(self, heading, page="docs/operations/failures.md"):
        text = (ROOT / page).read_text()
        section = text.split(f"## {heading}\n")[1].split("\n#")[0]
        self._introduction, *self._steps = re.split(r"(?m)^\d+\. ", section)

    def symptom(self, message):
        """Return the message, after checking that the procedure names it as a symptom."""
        assert f"`{message}`" in self._introduction
        return message

    def arguments(self, step, **placeholders):
        """The arguments of the first `shardkv` command of a step, with values for its placeholders."""
        command = re.search(r"(?m)(?:`|^ +)shardkv ([^`\n]+)", self._steps[step - 1])[1]
        return [str(placeholders.get(word, word)) for word in shlex.split(command)]
