"""The TLS files of a running server, which a test replaces with chains of its own (`own_ca.py`)."""

import asyncio
import time
from contextlib import suppress

from shardkv.wire.security.auth import Member
from shardkv.wire.security.certificate_checks import Holder
from shardkv.wire.security.tls import TlsFiles
from shardkv_ops.observe.exporting.certificates import certificate_metrics
from shardkv_ops.observe.symptoms.tls_problems import tls_problems
from tests.wire.own_ca import new_ca, new_leaf, write_files

ROOT, OTHER = new_ca("root"), new_ca("other")
REPLICA = Holder.replica(Member("c", 1, 2), "127.0.0.1")


class Process:
    """The TLS files of a running process."""

    def __init__(self, directory, chain=None, trusted=(ROOT,), crl=None, holder=REPLICA):
        self.directory = directory
        self.files = TlsFiles(write_files(directory, chain or [new_leaf(ROOT)], trusted, crl), holder=holder)

    def renew(self, chain, trusted=(ROOT,), crl=None):
        """Return why the process keeps its old files, or ""."""
        before = self.files.presented
        write_files(self.directory, chain, trusted, crl)
        asyncio.run(self.files.reload_if_changed())
        assert (self.files.presented is before) == bool(self.files.problem)
        return self.files.problem

    def problems(self):
        """What `status` shows after the next poll."""

        async def poll():
            polled = asyncio.Event()
            warn = self.files._warn_of_expiry
            self.files._warn_of_expiry = lambda: (warn(), polled.set())
            self.files._woken = asyncio.Event()  # The previous one belongs to another event loop.
            watching = asyncio.create_task(self.files.watch())
            await polled.wait()
            watching.cancel()
            with suppress(asyncio.CancelledError):
                await watching

        asyncio.run(poll())
        return list(tls_problems(self.files.status(), time.time()))

    def metric(self, name):
        (found,) = (each for each in certificate_metrics(self.files) if each.name == f"shardkv_{name}")
        return found.samples[0].value


def under(**options):
    """The chain of a certificate whose intermediate CA has these options."""
    issuer = new_ca("issuing", ROOT, **options)
    return [new_leaf(issuer), issuer]
