"""The arithmetic of INCRBYFLOAT.

Redis computes with C's `long double`, which has a 64-bit significand on x86, and prints 17 decimal places.
So 0.1 + 0.2 is `0.3`, where Python's floats give `0.30000000000000004`. Exact integers emulate that here.
"""

import re

from shardkv_addons.resp.replies import CommandError

SIGNIFICAND_BITS = 64
MIN_EXPONENT, MAX_EXPONENT = -16445, 16384  # Powers of two: the smallest subnormal, and the first overflow.
PLACES = 17
MAX_TEXT_BYTES = 5119
MAX_WRITTEN_EXPONENT = 50_000  # With a larger exponent, every number except zero is out of range.
NOT_A_FLOAT = "ERR value is not a valid float"

_DECIMAL = re.compile(rb"([+-]?)(?=\.?\d)(\d*)(?:\.(\d*))?(?:e([+-]?\d+))?", re.IGNORECASE)
_HEX = re.compile(rb"([+-]?)0x(?=\.?[\da-f])([\da-f]*)(?:\.([\da-f]*))?(?:p([+-]?\d+))?", re.IGNORECASE)
_INFINITY = re.compile(rb"[+-]?inf(inity)?", re.IGNORECASE)

LongDouble = tuple[int, int]  # A significand, and the power of two by which it is multiplied.


def add_floats(value: bytes, increment: bytes) -> bytes:
    """The sum as Redis stores it. Raises CommandError."""
    left, right = _parse(value), _parse(increment)
    total = None if left is None or right is None else _add(left, right)
    if total is None:
        raise CommandError("ERR increment would produce NaN or Infinity")
    significand, exponent = total
    scaled = _divide(abs(significand) * 10**PLACES, 1, exponent)
    digits = _format_digits(scaled).rjust(PLACES + 1, b"0")
    text = (digits[:-PLACES] + b"." + digits[-PLACES:]).rstrip(b"0").rstrip(b".")
    return b"-" + text if significand < 0 and text != b"0" else text


def _add(left: LongDouble, right: LongDouble) -> LongDouble | None:
    exponent = min(left[1], right[1])
    total = (left[0] << (left[1] - exponent)) + (right[0] << (right[1] - exponent))
    return _round(total, 1, exponent)


def _parse(text: bytes) -> LongDouble | None:
    """Parse like C's `strtold`. Returns None for an infinity. Raises CommandError."""
    if _INFINITY.fullmatch(text):
        return None
    match = _DECIMAL.fullmatch(text) or _HEX.fullmatch(text) if len(text) <= MAX_TEXT_BYTES else None
    if match is None:
        raise CommandError(NOT_A_FLOAT)
    sign, whole, fraction, written = match.groups(b"")
    is_hex = match.re is _HEX
    digits = int(whole + fraction, 16) if is_hex else _parse_digits(whole + fraction)
    if not digits:
        return 0, 0
    exponent = _parse_digits(written.lstrip(b"+-")) * (-1 if written[:1] == b"-" else 1)
    if abs(exponent) > MAX_WRITTEN_EXPONENT:
        raise CommandError(NOT_A_FLOAT)
    signed = -digits if sign == b"-" else digits
    if is_hex:
        number = _round(signed, 1, exponent - 4 * len(fraction))
    else:
        power = exponent - len(fraction)
        number = _round(signed * 10 ** max(power, 0), 10 ** max(-power, 0), 0)
    if number is None or number[0] == 0:  # It has overflowed, or underflowed to zero.
        raise CommandError(NOT_A_FLOAT)
    return number


def _round(numerator: int, denominator: int, power: int) -> LongDouble | None:
    """The `long double` nearest to `numerator / denominator * 2**power`. Returns None on overflow."""
    bits = numerator.bit_length() - denominator.bit_length()
    bits += abs(numerator) << max(-bits, 0) >= denominator << max(bits, 0)  # The quotient is below 2**bits.
    exponent = max(bits + power - SIGNIFICAND_BITS, MIN_EXPONENT)
    significand = _divide(numerator, denominator, power - exponent)
    is_too_large = significand != 0 and significand.bit_length() + exponent > MAX_EXPONENT
    return None if is_too_large else (significand, exponent)


def _divide(numerator: int, denominator: int, power: int) -> int:
    """The integer nearest to `numerator / denominator * 2**power`, with ties to even."""
    if power < 0:
        denominator <<= -power
    else:
        numerator <<= power
    quotient, remainder = divmod(numerator, denominator)
    is_tie = 2 * remainder == denominator
    return quotient + (quotient % 2 if is_tie else 2 * remainder > denominator)


# Python converts at most 4,300 decimal digits at a time, and a `long double` has up to 4,933.
_CHUNK = 4000


def _parse_digits(digits: bytes) -> int:
    high, low = digits[:-_CHUNK], digits[-_CHUNK:]
    return int(high) * int(10**_CHUNK) + int(low) if high else int(low or b"0")


def _format_digits(number: int) -> bytes:
    if number.bit_length() < 3 * _CHUNK:
        return b"%d" % number
    high, low = divmod(number, 10**_CHUNK)
    return (b"%d%0*d" % (high, _CHUNK, low)).lstrip(b"0")
