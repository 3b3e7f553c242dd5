"""The sizes of the large simulation, and the shortcuts that keep each within a few minutes of CPU time."""

from dataclasses import dataclass, replace

from shardkv_ops.planning.options import OPTIONS, REPLACE_AFTER_SECONDS, NodeOptions

MINUTE = 60.0
HOUR = 60 * MINUTE


@dataclass(frozen=True)
class Shortcuts:
    """The defaults take none."""

    load_seconds: float = 24 * HOUR  # After this time, the rest of the bulk load is skipped.
    nodes: NodeOptions = OPTIONS
    # The shortest window of load reports while a range is hot, and while machines come and go.
    hot_window_seconds: float = 0.0
    machine_window_seconds: float = 0.0
    fast_forward: int = 1  # `LargeCluster.fast_forward` has this value while machines come and go.
    replace_after_seconds: float = REPLACE_AFTER_SECONDS


@dataclass(frozen=True)
class Size:
    machines: int
    slots: int
    bytes: float
    shortcuts: Shortcuts
    hot_bytes: float = 3e9
    steady_seconds: float = 3 * MINUTE  # The load stays as it is for this long after it has been balanced.
    clients: int = 1000
    charges_cpu: bool = True  # While the clients restart, the controllers' real CPU time delays them.


RARE_POLLS = NodeOptions(heartbeat_seconds=5.0, busy_round_seconds=3.0, idle_round_seconds=15.0)
QUICK_MACHINES = Shortcuts(
    nodes=RARE_POLLS, machine_window_seconds=30.0, fast_forward=60, replace_after_seconds=MINUTE
)
# The key is the number of groups.
SIZES = {
    "30": Size(machines=3, slots=30, bytes=1e12, shortcuts=replace(QUICK_MACHINES, load_seconds=20 * MINUTE)),
    "150": Size(
        machines=30,
        slots=15,
        bytes=10e12,
        shortcuts=replace(QUICK_MACHINES, load_seconds=10 * MINUTE, hot_window_seconds=10.0),
    ),
}
