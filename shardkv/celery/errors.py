"""Celery stores the module of a task's exception in the result, and looks the class up here when it is read."""

from shardkv_addons.celery.errors import BroadcastFailed, PublicationFailed, TaskBuried, TooLarge

__all__ = ["BroadcastFailed", "PublicationFailed", "TaskBuried", "TooLarge"]
