"""Runs `status` against a simulated cluster, and reads its output."""

from tests.sim.workloads.console import Console

CAN_STOP = "group 2 has left and is no longer needed: its processes can be stopped"


async def status(world, *nodes, options=()):
    addresses = ["--controllers", ",".join(node.address for node in nodes)] if nodes else []
    return await Console(world).type("status", "--timeout", "5", *addresses, *options)


def problem_lines(done):
    return [line for line in done.output.splitlines() if line.startswith("! ")]
