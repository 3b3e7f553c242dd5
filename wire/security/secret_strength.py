"""Estimates the entropy of a secret, to distinguish random strings from words and patterns.

It works like zxcvbn, but without dictionaries, which would be too heavy a dependency for the client package. It
recognizes repetitions, sequences and text that looks like words. It cannot detect that a random-looking string
has been published.
"""

import math
import re

GUESSABLE_BITS = 64  # `status` warns about a secret with a lower estimate.
TEXT_BITS = 2.0  # The entropy per character of a word, or of a separator beside it.

_ALPHABETS = (("[a-z]", 26), ("[A-Z]", 26), ("[0-9]", 10), ("[^a-zA-Z0-9]", 32))
_SEPARATOR = r"[\s_./:,-]"
_LETTERS = re.compile(rf"{_SEPARATOR}*([A-Z]?[a-z]{{4,}}|[A-Z]{{4,}}){_SEPARATOR}*")
_SHORT_WORD = re.compile(rf"(?:^|(?<={_SEPARATOR}))[A-Z]?[a-z]{{1,5}}(?:$|{_SEPARATOR}+)")
_NUMBER = re.compile(rf"[0-9]{{2,}}{_SEPARATOR}*")  # This matches digit groups such as the parts of a date.
# This matches a template variable that was never expanded.
_PLACEHOLDER = re.compile(r"\$[A-Z_]+|\$\{\w+\}|\{\{[\w .]+\}\}")
_UNPRONOUNCEABLE = re.compile("[^aeiouy]{4}", re.IGNORECASE)


def estimated_bits(secret: str) -> float:
    """The base-2 logarithm of the number of guesses that `secret` is likely to withstand."""
    if _PLACEHOLDER.fullmatch(secret):
        return 0.0
    if re.fullmatch("[0-9a-f-]*[0-9][0-9a-f-]*", secret, re.IGNORECASE):
        alphabet = 10 if secret.isdigit() else 16
    else:
        alphabet = sum(size for pattern, size in _ALPHABETS if re.search(pattern, secret))
    bits = [math.log2(alphabet) for _ in secret]
    for number in _NUMBER.finditer(secret):
        bits[number.start() : number.end()] = [math.log2(10)] * len(number[0])
    words = [found for found in _LETTERS.finditer(secret) if not _UNPRONOUNCEABLE.search(found[1])]
    for word in (*words, *_SHORT_WORD.finditer(secret)):
        bits[word.start() : word.end()] = [TEXT_BITS] * len(word[0])
    seen = set()
    for end in range(2, len(secret)):
        trigram = secret[end - 2 : end + 1]
        first, second, third = map(ord, trigram)
        if trigram in seen or (third - second == second - first and abs(third - second) <= 1):
            bits[end] = 0.0
        seen.add(trigram)
    return sum(bits)


def is_guessable(secret: str) -> bool:
    return estimated_bits(secret) < GUESSABLE_BITS
