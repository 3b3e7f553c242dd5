"""Searches the named scopes, or the one that the options describe. It fails unless all of them pass."""

import argparse
import sys
from dataclasses import fields, replace
from math import inf

from tests.ownership.scopes import CI, RELEASE, SCOPES, Scope
from tests.ownership.search import search

SETS = {"ci": CI, "release": RELEASE}


def parse_arguments(argv):
    """The options, and the scopes to search. A bound that is given replaces that of each named scope."""
    listing = [f"  {name:25} {scope}" for name, scope in SCOPES.items()]
    parser = argparse.ArgumentParser(
        prog="python -m tests.ownership",
        description=__doc__,
        epilog="\n".join(["scopes:", *listing]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="SCOPE", help="a scope, or all those of `ci` or `release`")
    parser.add_argument("--violations", type=int, default=1, help="stop after this many different violations")
    parser.add_argument("--seconds", type=float, default=inf, help="give up on a scope after this CPU time")
    for bound in fields(Scope):
        kind = {"action": "store_const", "const": True} if bound.type is bool else {"type": bound.type}
        parser.add_argument(
            f"--{bound.name}", help=f"{bound.metadata['help']} (default: {bound.default})", **kind
        )
    arguments = parser.parse_args(argv)
    if unknown := set(arguments.names) - SETS.keys() - SCOPES.keys():
        parser.error(f"there is no scope {min(unknown)}: --help lists them")
    given = {bound.name: getattr(arguments, bound.name) for bound in fields(Scope)}
    bounds = {name: value for name, value in given.items() if value is not None}
    named = [SCOPES[name] for word in arguments.names for name in SETS.get(word, [word])]
    try:
        return arguments, [replace(scope, **bounds) for scope in named or [Scope()]]
    except ValueError as error:
        parser.error(str(error))


def main(argv=None):
    arguments, scopes = parse_arguments(argv)
    has_passed = True
    for scope in scopes:
        result = search(scope, max(1, arguments.violations), max_seconds=arguments.seconds)
        print(result, flush=True)
        has_passed &= result.has_passed
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
