"""Texts for operators that carry, as data, what programs need to know about them.

A `Phrase` is a sentence or a part of one. Its *facts* are the codes that decide what it says, such as a cause
and the choice of a remedy. They leave out its figures, such as a group's number or a duration. So two phrases
have the same `topic` if they report the same fault of the same hosts, however they are worded. This is like the
labels by which Alertmanager groups its alerts. `diagnosing/folding.py` groups by topics.

A phrase without facts has its whole text as its topic. So a constant sentence needs none, and if a sentence
with figures lacks them, it is shown in full, and hides nothing.
"""

import re
from collections.abc import Hashable, Iterable, Iterator
from typing import Self

MAX_SIMILAR = 3  # Up to this many similar messages are all shown.


class Phrase(str):
    """A text with its facts. It is a `str`, so code that only shows it can treat it as one."""

    facts: tuple[Hashable, ...]  # A phrase that is a part of the text is a fact too.
    addresses: tuple[str, ...]  # The processes that it is about, without those of its parts.

    def __new__(cls, text: str, facts: Iterable[Hashable] = (), addresses: Iterable[str] = ()) -> Self:
        phrase = super().__new__(cls, text)
        phrase.facts = tuple(facts) or (text,)
        phrase.addresses = tuple(addresses)
        return phrase

    def topic(self) -> Hashable:
        hosts = tuple(address.rpartition(":")[0] for address in self.addresses)
        return tuple(map(topic_of, self.facts)), hosts

    def parts(self) -> Iterator[Phrase]:
        """This phrase, and all phrases that it contains."""
        yield self
        for fact in self.facts:
            if isinstance(fact, Phrase):
                yield from fact.parts()


def topic_of(fact: Hashable) -> Hashable:
    return fact.topic() if isinstance(fact, Phrase) else fact


def with_prefix(
    prefix: str, text: str, facts: Iterable[Hashable] = (), addresses: Iterable[str] = ()
) -> Phrase:
    """Put the name of a subject before a text. `facts` and `addresses` are those of the prefix."""
    return Phrase(f"{prefix}{text}", [text, *facts], addresses)


# This matches a host with its port, or else a number.
_ADDRESS_OR_NUMBER = re.compile(r"(?<!\S)(\S+:)\d+|\d+(?:[.,]\d+)*")


class Quotation(Phrase):
    """A text that another process has sent without its facts, such as the last line of a replica's log.

    Its topic can only be guessed: it is the text without its numbers, except for those in the names of hosts.
    This depends on no particular wording. Never use it for a sentence that this process builds itself.
    """

    def topic(self) -> Hashable:
        return "".join(filter(None, _ADDRESS_OR_NUMBER.split(self)))
