"""The arithmetic of INCRBYFLOAT agrees with a plain model of x86's `long double`, which uses fractions."""

from decimal import Decimal
from fractions import Fraction
from random import Random

import pytest

from shardkv_addons.resp.commands.floats import add_floats
from shardkv_addons.resp.replies import CommandError
from tests.helpers.cases import cases

TWO = Fraction(2)
SMALLEST, FIRST_OVERFLOW = TWO**-16445, TWO**16384
INVALID = "ERR value is not a valid float"
OVERFLOW = "ERR increment would produce NaN or Infinity"


def nearest_long_double(number):
    """Round to 64 significant bits. As in IEEE 754, Python's `round` sends a tie to the even neighbour."""
    if number == 0:
        return number
    leading_bit = TWO ** (number.numerator.bit_length() - number.denominator.bit_length() + 1)
    while leading_bit > abs(number):
        leading_bit /= 2
    spacing = max(leading_bit / 2**63, SMALLEST)
    return round(number / spacing) * spacing


def model_sum(*numbers):
    """The text that Redis stores for the sum of two exact numbers, or its error."""
    operands = list(map(nearest_long_double, numbers))
    for exact, rounded in zip(numbers, operands, strict=True):
        if abs(rounded) >= FIRST_OVERFLOW or rounded == 0 != exact:
            return INVALID
    total = nearest_long_double(sum(operands))
    if abs(total) >= FIRST_OVERFLOW:
        return OVERFLOW
    sign, digits, _ = Decimal(round(total * 10**17)).as_tuple()
    return f"{Decimal((sign, digits, -17)):f}".rstrip("0").rstrip(".")


def actual_sum(left, right):
    try:
        return add_floats(left.encode(), right.encode()).decode()
    except CommandError as error:
        return str(error)


def hexadecimal(significand, exponent):
    """A number's text, and its exact value."""
    return f"{significand:#x}p{exponent}", significand * TWO**exponent


def random_number(rng):
    """A number's text, and its exact value."""
    sign = rng.choice([1, -1])
    if rng.random() < 0.5:  # With slightly more than 64 bits, many of these numbers are ties.
        return hexadecimal(sign * rng.getrandbits(rng.choice([1, 8, 63, 64, 65, 66])), rng.randint(-70, 10))
    whole, fraction = (rng.randrange(10 ** rng.randint(0, 22)) for _ in range(2))
    text = f"{sign * whole}.{fraction}" + rng.choice(["", f"e{rng.randint(-25, 25)}"])
    return text, Fraction(text)


def check_sum(left, right):
    (left_text, left_value), (right_text, right_value) = left, right
    assert actual_sum(left_text, right_text) == model_sum(left_value, right_value), (left_text, right_text)


@pytest.mark.parametrize("seed", cases(list(range(5)), fast=1))
def test_random_sums_agree_with_the_model(seed):
    rng = Random(seed)
    for _ in range(500):
        check_sum(random_number(rng), random_number(rng))


def test_sums_at_the_ends_of_the_range_agree_with_the_model():
    largest = 2**64 - 1
    edges = [
        (largest, 16320),
        (4 * largest + 1, 16318),  # This is rounded down to the largest number.
        (2 * largest + 1, 16319),  # This tie is rounded up, and overflows.
        (1, 16319),  # This is half of the spacing of the largest numbers.
        (1, -16445),
        (3, -16447),  # This is rounded up to the smallest number.
        (1, -16446),  # This tie is rounded down to zero.
    ]
    for significand, exponent in edges:
        check_sum(hexadecimal(significand, exponent), hexadecimal(largest, 16320))
        check_sum(hexadecimal(-significand, exponent), hexadecimal(0, 0))


@pytest.mark.parametrize(
    ("left", "right", "total"),
    [
        ("0.1", "0.2", "0.3"),
        ("1", "-1", "0"),
        ("-0", "-0", "0"),
        ("-4e-18", "0", "0"),
        ("-6e-18", "0", "-0.00000000000000001"),
        (str(2**64 - 2), "1", str(2**64 - 1)),
        (str(2**64), "1", str(2**64)),
        (str(2**64), "3", str(2**64 + 4)),
    ],
)
def test_zero_has_no_sign_and_a_sum_has_64_significant_bits(left, right, total):
    assert actual_sum(left, right) == model_sum(Fraction(left), Fraction(right)) == total
