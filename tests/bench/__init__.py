"""The tests of the benchmarks in `bench/`."""
