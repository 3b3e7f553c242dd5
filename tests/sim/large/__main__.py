"""Runs one size of the large simulation, and prints each phase. `bench/large.py` explains the options."""

import argparse
import gc
import math
import sys
import textwrap
import time
from dataclasses import replace

from shardkv.wire.util.text import plural
from tests.sim import loop
from tests.sim.large.phases import PARTS, Result, Scenario
from tests.sim.large.sizes import MINUTE, SIZES, Shortcuts

ROW = "{:<18} {:>9} {:>19} {:>19}  {}"


def _gigabytes(actual, minimum):
    return f"{actual / 1e9:,.1f}" + ("" if minimum is None else f" ({minimum / 1e9:,.1f})")


def format_result(result: Result) -> str:
    duration = f"{result.seconds:.1f} s" if result.seconds < MINUTE else f"{result.seconds / MINUTE:.1f} min"
    moved = _gigabytes(result.moved_bytes, result.min_moved_bytes)
    copied = _gigabytes(result.copied_bytes, result.min_copied_bytes)
    steps = [f"{1000 * seconds:.0f} ms {name}" for name, seconds in result.longest_steps.most_common(2)]
    details = [] if result.is_done else ["THE GOAL WAS NOT REACHED"]
    details += [f"{round(value, 1):,} {name}" for name, value in result.figures.items()]
    details += [plural(number, kind) for kind, number in sorted(result.operations.items())]
    details.append(plural(result.elections, "election"))
    details.append(f"{100 * result.core_share:.0f} % of a core at the busiest controller")
    row = ROW.format(result.name, duration, moved, copied, ", ".join(steps))
    return row + "\n" + textwrap.indent(textwrap.fill("; ".join(details), 108), "    ")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("groups", choices=SIZES)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--no-shortcuts", action="store_true")
    options = parser.parse_args()
    size = SIZES[options.groups]
    if options.no_shortcuts:
        size = replace(size, shortcuts=Shortcuts())
    results = []

    def on_result(result):
        results.append(result)
        print(format_result(result), flush=True)
        gc.collect()

    async def simulate():
        await Scenario(size, options.seed, on_result).run(options.parts)

    # All simulated processes share one heap, so a garbage collection must not count as a step of one of them.
    gc.disable()
    print(f"{options.groups} groups on {size.machines} machines, {size.bytes / 1e12:g} TB")
    print(
        ROW.format("phase", "time", "GB moved (min)", "GB copied (min)", "longest steps (CPU time)"), flush=True
    )
    with loop.logging_disabled():
        loop.run(simulate(), math.inf)
    print(f"The simulation took {time.process_time():.0f} s of CPU time.\n")
    sys.exit(0 if all(result.is_done for result in results) else 1)


if __name__ == "__main__":
    main()
