"""The public names of the broker and the result backend for Celery, which are in `shardkv_addons/celery/`."""

try:
    from celery.signals import worker_init, worker_ready
    from kombu.transport import TRANSPORT_ALIASES
except ModuleNotFoundError as error:
    from shardkv.wire.util.extras import install_advice

    message = f"shardkv.celery needs the package {error.name}: {install_advice('celery')}"
    raise ModuleNotFoundError(message, name=error.name) from None

from shardkv.celery.errors import TaskBuried, TooLarge
from shardkv_addons.celery.backend import Backend
from shardkv_addons.celery.masking import hide_namespaced_urls
from shardkv_addons.celery.transport import Transport
from shardkv_addons.celery.worker import check_step, prepare_worker

__all__ = ["Backend", "TaskBuried", "TooLarge", "Transport"]

# `shardkv/kombu_plugin.py` has done this already, unless the program is bundled without its entry points.
TRANSPORT_ALIASES.setdefault("shardkv", "shardkv.celery:Transport")
# A worker loads its transport, and so this package, just before it sends this signal.
worker_init.connect(prepare_worker)
worker_ready.connect(check_step)
hide_namespaced_urls()
