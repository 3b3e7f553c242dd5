"""How `transactional` passes the transaction to a function or a method."""

from collections.abc import Callable
from types import FunctionType
from typing import Any, TypeVar

T = TypeVar("T")
SelfT = TypeVar("SelfT")  # The object or class whose method is called.


def call_with_transaction(
    function: Callable[..., T], tx: object, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> T:
    """Pass the transaction as the first argument, or after the `self` or `cls` of a method."""
    if args and _is_method_of(function, args[0]):
        return function(args[0], tx, *args[1:], **kwargs)
    return function(tx, *args, **kwargs)


def _is_method_of(function: Callable[..., Any], receiver: object) -> bool:
    """Whether the function is a method of the receiver, and expects the receiver first.

    Three other forms take the transaction first: a method that is declared as `(tx, self)`, a wrapper that
    swaps the two, and a method of the transaction itself, as in `clerk.transact(Transaction.get, key)`. So this
    reads the function's own code, and not what `functools.wraps` has copied.
    """
    if not isinstance(function, FunctionType):
        return False
    code = function.__code__
    if code.co_argcount < 2 or code.co_varnames[0] not in ("self", "cls"):
        return False
    class_name, _, _ = code.co_qualname.rpartition(".")
    kind = receiver if isinstance(receiver, type) else type(receiver)
    return any(each.__qualname__ == class_name for each in kind.__mro__)
