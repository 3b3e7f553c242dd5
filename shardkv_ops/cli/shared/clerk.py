"""Creates a blocking clerk that is configured from the command's options."""

from contextlib import ExitStack

from shardkv.client._sync.driver import Driver
from shardkv.client.internal_driver import controller_of, dialer_of
from shardkv_ops.cli.shared.options import find_controllers, find_login, find_tls, run_async
from shardkv_ops.cli.shared.timeouts import is_timeout_default, wait_for_first_lookup


def open_clerk[ClerkT: Driver](timeout: float, part: type[ClerkT]) -> ClerkT:
    """Create a blocking clerk from the command's options. Raises ControllerUnavailable.

    `part` is `ShardClerk`, or the one of its bases that has the command's calls, and is quicker to import.
    """
    addresses, tls = find_controllers(), find_tls()
    with ExitStack() as on_error:
        clerk = part(addresses, timeout=timeout, tls=tls, login=find_login())
        on_error.enter_context(clerk)
        if tls is not None:
            from shardkv_ops.cli.shared.first_contact import (
                fail_on_rejected_certificate,  # Only TLS needs its imports.
            )

            fail_on_rejected_certificate(controller_of(clerk), tls, waits_for_renewal=not is_timeout_default())
        if is_timeout_default():
            lookup_seconds = run_async(lambda: wait_for_first_lookup(dialer_of(clerk), addresses, timeout))
            # The first call may need two more lookups. A lookup that takes less than a second adds nothing.
            clerk.timeout += int(lookup_seconds)
        on_error.pop_all()
    return clerk
