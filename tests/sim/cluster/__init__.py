"""The parts from which `tests/sim/world.py` builds a cluster, and with which tests inspect it."""
