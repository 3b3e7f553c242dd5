"""A simulated cluster of nodes, which `tests/sim/soaks/node_soak.py` runs. Begin with `node_world.py`."""
