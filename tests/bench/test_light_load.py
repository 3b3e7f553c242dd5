"""The arithmetic of `bench.vs_etcd.light_load`, with a fake store and clock."""

from unittest import mock

import pytest

from bench.vs_etcd import light_load


class FakeStore:
    """A store with its client and its clock. A get takes half as long as a put, and both compute throughout."""

    def __init__(self, put_seconds):
        self.client = self
        self.put_seconds = put_seconds
        self.slept = 100.0
        self.computed = 10.0

    def put(self, key, value):
        self.computed += self.put_seconds

    def get(self, key):
        self.computed += self.put_seconds / 2
        return light_load.VALUE

    def cpu_seconds(self):
        return self.computed

    def monotonic(self):
        return self.slept + self.computed

    def sleep(self, seconds):
        self.slept += seconds


@pytest.mark.parametrize(("put_ms", "cpu_percent", "seconds"), [(2, 30, 1), (20, 300, 3)])
def test_the_cpu_is_that_of_the_full_rate_even_if_the_store_falls_behind(put_ms, cpu_percent, seconds):
    store = FakeStore(put_ms / 1000)
    began = store.monotonic()
    with mock.patch.object(light_load, "time", store):
        figures = light_load.measure_paced(store, 1.0)
        assert store.monotonic() - began == pytest.approx(seconds, abs=0.01)
        figures |= light_load.measure_idle(store, 1.0) | light_load.measure_lone_puts(store, 1.0)
    assert list(figures.values()) == pytest.approx([cpu_percent, put_ms, put_ms / 2, 0, put_ms])


def test_a_ratio_is_the_quotient_of_the_printed_medians():
    rounds = [({"a": etcd}, {"a": ours}) for etcd, ours in [(1, 4), (2, 1), (3, 9)]]
    assert light_load.table(rounds)[2] == "| a | 2 (1 – 3) | 4 (1 – 9) | 2.00 (0.50 – 4.00) |"


@pytest.mark.parametrize(("etcd", "ratio"), [([2], "2.00"), ([0, 2, 4], "2.00 (1.00 – 2.00)"), ([0, 0, 4], "")])
def test_a_ratio_needs_a_baseline_and_its_range_needs_several_rounds(etcd, ratio):
    rounds = [({"a": figure}, {"a": 4}) for figure in etcd]
    assert light_load.table(rounds)[2].endswith(f"| {ratio} |")
