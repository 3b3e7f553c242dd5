"""Measures the controllers of a large cluster: `python -m bench.controllers`."""
