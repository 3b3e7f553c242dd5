"""A simulated group whose replicas are a fixed RTT apart."""

from tests.sim.environment.network import NetworkFaults
from tests.sim.world import in_world

ONE_WAY = 0.0002
RTT = 2 * ONE_WAY + 1e-9


def in_group(replicas: int = 3):  # type: ignore[no-untyped-def]
    faults = NetworkFaults(delay=(ONE_WAY, ONE_WAY))
    return in_world(groups=(1,), controllers=1, shards=1, replicas=replicas, network_faults=faults)
