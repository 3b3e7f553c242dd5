"""The rows of the table: which jobs there are, through which interfaces, and what each is compared with."""

from collections.abc import Collection
from typing import NamedTuple

from bench.wide.data import LARGE, SMALL, Sizes

CLERK, ASYNC, NAMESPACE, GRPC, HTTP, REDIS, CLI = INTERFACES = (
    *("clerk", "async", "namespace"),
    *("grpc", "http", "redis", "cli"),
)
ETCD, ETCDCTL = "etcd", "etcdctl"

PYTHON = (CLERK, ASYNC, NAMESPACE)
BUT_REDIS = (*PYTHON, GRPC, HTTP, CLI)
BUT_CLI = (*PYTHON, GRPC, HTTP, REDIS)
BOTH_ETCDS = (ETCD, ETCDCTL)


class Job(NamedTuple):
    interfaces: tuple[str, ...]  # The first is the one with which the job serves as a baseline.
    size_field: str | None  # The field of `Sizes` that is the job's input. Without one, there is no large row.
    etcd_interfaces: tuple[str, ...] = ()
    # If etcd lacks the job, it is compared with so many times another job, which does the same work or needs
    # the same round trips.
    baseline: tuple[int, str] | None = None
    needs_table: bool = False


# The jobs run in this order. Backups come first, because they would include what other jobs leave behind. The
# last two jobs turn on the change log, which slows writes.
JOBS = {
    "backup": Job((CLI,), "stored_bytes", (ETCDCTL,), needs_table=True),
    "restore": Job((CLI,), "stored_bytes", baseline=(1, "backup"), needs_table=True),
    "get": Job(INTERFACES, "value_bytes", BOTH_ETCDS, needs_table=True),
    "first_reply": Job((CLERK, ASYNC, GRPC, HTTP, REDIS), None, (ETCD,)),
    "multi_get": Job(BUT_CLI, "batch_keys", (ETCD,), needs_table=True),
    "scan": Job(BUT_REDIS, "batch_keys", BOTH_ETCDS, needs_table=True),
    "long_scan": Job(BUT_REDIS, "scan_keys", BOTH_ETCDS, needs_table=True),
    "list_keys": Job(INTERFACES, "listed_keys", BOTH_ETCDS, needs_table=True),
    "snapshot": Job((*PYTHON, GRPC, HTTP), "table_keys", baseline=(3, "put"), needs_table=True),
    "snapshot_scan": Job((*PYTHON, GRPC, HTTP), "scan_keys", baseline=(1, "long_scan"), needs_table=True),
    "dump": Job((CLI,), "table_keys", baseline=(4, "long_scan"), needs_table=True),
    "count": Job(BUT_REDIS, "table_keys", BOTH_ETCDS, needs_table=True),
    "first_count": Job(BUT_REDIS, "table_keys", BOTH_ETCDS, needs_table=True),
    "put": Job(INTERFACES, "value_bytes", BOTH_ETCDS),
    "put_ttl": Job(INTERFACES, "value_bytes", (ETCD,)),
    "cas": Job(BUT_REDIS, "value_bytes", (ETCD,)),
    "delete": Job(INTERFACES, "value_bytes", BOTH_ETCDS),
    "incr": Job(INTERFACES, None, baseline=(1, "put")),
    "transaction": Job(BUT_CLI, "value_bytes", (ETCD,)),
    "atomic": Job(INTERFACES, "atomic_keys", (ETCD,)),
    "batch": Job(BUT_CLI, "batch_keys", (ETCD,)),
    "watch": Job(BUT_REDIS, "value_bytes", (ETCD,)),
    "mirror": Job(PYTHON, "value_bytes", baseline=(1, "put")),
    "lock": Job((CLERK, ASYNC, GRPC, HTTP, REDIS, CLI), None, BOTH_ETCDS),
    "waiting_lock": Job((CLERK, ASYNC), None, (ETCD,)),
    "queue": Job(PYTHON, "value_bytes", baseline=(3, "put")),
    "waiting_take": Job(PYTHON, None, baseline=(2, "put")),
    "delete_range": Job(BUT_REDIS, "range_keys", BOTH_ETCDS),
    "load": Job((CLI,), "table_keys", baseline=(200, "batch")),
    "history": Job(BUT_REDIS, "range_keys", baseline=(10, "scan")),
    "undo": Job((*PYTHON, CLI), "batch_keys", baseline=(1, "batch")),
}


class Row(NamedTuple):
    job: str
    size: str
    interface: str
    groups: int = 1

    def input(self, sizes: Sizes) -> int | None:
        """The number of keys or bytes."""
        field = JOBS[self.job].size_field
        return None if field is None else getattr(sizes, field)

    def __str__(self) -> str:
        return f"{self.job}, {self.size}, {self.interface}, groups: {self.groups}"


# The geometric mean leaves these out. etcd counts keys in an index in its memory, and `etcdctl` is compiled.
OUTSIDE_OF_MEAN = (
    *(Row(job, LARGE, CLERK) for job in ("count", "first_count")),
    *(Row(job, SMALL, CLI) for job in ("get", "put")),
)
# What a new user tries first, and compares with etcd.
EVERYDAY = (
    *OUTSIDE_OF_MEAN,
    *(Row(job, SMALL, CLERK) for job in ("get", "multi_get", "scan", "put", "put_ttl", "cas", "delete")),
    *(Row(job, SMALL, CLERK) for job in ("transaction", "batch", "watch", "lock")),
    *(Row(job, LARGE, CLERK) for job in ("put", "long_scan", "delete_range")),
    Row("backup", LARGE, CLI),
)


def select_rows(
    jobs: Collection[str], interfaces: Collection[str], sizes: Collection[str], groups: Collection[int]
) -> list[Row]:
    """The rows that exist among these, in the order in which they run."""
    return [
        Row(name, size, interface, count)
        for count in sorted(set(groups))
        for size in (SMALL, LARGE)
        for name, job in JOBS.items()
        for interface in job.interfaces
        if name in jobs and interface in interfaces and size in sizes and (job.size_field or size == SMALL)
    ]


class Baseline(NamedTuple):
    row: Row
    multiple: int = 1

    @property
    def is_etcd(self) -> bool:
        return self.row.interface in BOTH_ETCDS

    def __str__(self) -> str:
        if self.is_etcd:
            return self.row.interface
        times = f"{self.multiple} × " if self.multiple > 1 else ""
        return f"{times}{self.row.interface} {self.row.job}"


def baseline_of(row: Row, has_etcd: bool) -> Baseline | None:
    """etcd if it has the job, or else the job's stated baseline, or else the same job with the clerk."""
    job = JOBS[row.job]
    if has_etcd and job.etcd_interfaces:
        interface = ETCDCTL if row.interface == CLI and ETCDCTL in job.etcd_interfaces else ETCD
        return Baseline(row._replace(interface=interface))
    if job.baseline is not None:
        multiple, other = job.baseline
        return Baseline(row._replace(job=other, interface=JOBS[other].interfaces[0]), multiple)
    return None if row.interface == job.interfaces[0] else Baseline(row._replace(interface=job.interfaces[0]))
