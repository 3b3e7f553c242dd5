"""Minimum-RTT estimation, as in delay-based congestion control (TCP Vegas calls it the base RTT).

The minimum RTT approximates the latency without any queueing, so a sample's excess over it is queueing delay.
"""


def update_min_rtt(estimate: float, sample: float) -> float:
    """Return the new estimate after one sample. An estimate of 0 means that there was no sample yet.

    The estimate drops to a lower sample at once. It rises by at most 1% per sample, so it follows a path that
    has become slower, but not a short burst of queueing.
    """
    return min(sample, 1.01 * estimate) if estimate else sample
