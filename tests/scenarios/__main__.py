"""Runs one scenario script, and prints it with the output that its commands give now."""

import argparse

from tests.scenarios.scripts import SCRIPTS, current_text

BY_NAME = {f"{script.parent.name}/{script.stem}": script for script in SCRIPTS}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.scenarios", description=__doc__)
    parser.add_argument("script", nargs="?", help="such as raft/election; without it, the scripts are listed")
    name = parser.parse_args().script
    if name is None:
        print("\n".join(BY_NAME))
        return
    name = name.removeprefix("tests/scenarios/").removesuffix(".txt")
    if name not in BY_NAME:
        parser.error(f"there is no script {name}: run this command without arguments to list them")
    print(current_text(BY_NAME[name]), end="")


if __name__ == "__main__":
    main()
