"""Loggers with aliases, which keep the logging configurations of earlier releases working.

A logger is named after its module, and keeps that name if its code moves. But earlier releases have renamed
some loggers. `logger_names.py` has both kinds of names, so a module asks only for `logger_of(__name__)`.

A record has the present name, and is handled as if all the names belonged to one logger. It passes the filters
of each name, and goes once to each handler of those loggers and their ancestors. The most specific level
applies, and a logger that does not propagate hides its ancestors.

The former loggers are looked up for each record, and never created. So the configuration may come before or
after the import, and a former logger exists only if the program has asked for it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from logging import Logger, LogRecord

from shardkv.wire.util.logger_names import LOGGER_NAMES, OWN


def logger_of(module: str) -> Logger:
    """Return the logger of the module whose `__name__` is given."""
    first, *former_names = LOGGER_NAMES.get(module.removeprefix("shardkv."), (OWN,))
    name = module if first == OWN else first
    return logger_with_aliases(name, *former_names) if former_names else logging.getLogger(name)


def logger_with_aliases(name: str, *former_names: str) -> Logger:
    """Return an object that logs as `name`. To configure it, use `logging.getLogger` with any of the names."""
    return _AliasedLogger(name, former_names)


class _AliasedLogger(Logger):
    """It is not registered with `logging`, so `disable_existing_loggers` affects only the loggers behind it."""

    def __init__(self, name: str, former_names: Sequence[str]) -> None:
        super().__init__(name)
        self._present = logging.getLogger(name)  # This is the ordinary logger of the present name.
        self._names = (name, *former_names)
        self._lineage = _with_ancestors(self._names)
        # These are the former names, and those of their ancestors that the present logger would not reach.
        # While none of these loggers exists, the present logger does all the work.
        former_ancestors = set(self._lineage) - set(_with_ancestors([name]))
        self._aliases = set(former_names) | former_ancestors

    def isEnabledFor(self, level: int) -> bool:
        if not self._existing(self._aliases):
            return self._present.isEnabledFor(level)
        if level <= self.manager.disable:  # The program has called `logging.disable`.
            return False
        return any(level >= logger.level for logger in _deciding(self._active()))

    def handle(self, record: LogRecord) -> None:
        if not self._existing(self._aliases):
            self._present.handle(record)
            return
        loggers = self._active()
        # A temporary logger without a parent collects the filters and handlers, each of them only once.
        merged = Logger(self.name)
        for logger in loggers:
            if logger.name in self._names:  # As usual in `logging`, the filters of ancestors do not apply.
                for each_filter in logger.filters:
                    merged.addFilter(each_filter)
            if _reaches(record, logger, loggers):
                merged.handlers += [handler for handler in logger.handlers if handler not in merged.handlers]
        merged.handle(record)

    def _existing(self, names: Iterable[str]) -> list[Logger]:
        """Return the loggers of these names that the program has created."""
        entries = [self.manager.loggerDict.get(name) for name in names]
        # For a name that exists only as the ancestor of a logger, `logging` stores a placeholder.
        return [entry for entry in entries if isinstance(entry, Logger)]

    def _active(self) -> list[Logger]:
        """The loggers that take part in a record, with the root. There are none if the logger is disabled.

        `dictConfig` and `fileConfig` disable every name that they do not mention. So a disabled name silences
        the record only if the program uses no other name.
        """
        disabled = [logger for logger in self._existing(self._names) if logger.disabled]
        loggers = [logger for logger in self._existing(self._lineage) if logger not in disabled]
        used = [logger for logger in loggers if self._is_used(logger)]
        for disabled_logger in disabled:
            uses_only_its_ancestors = all(_is_below(disabled_logger, logger) for logger in used)
            if uses_only_its_ancestors:
                return []
        return [*loggers, logging.root]

    def _is_used(self, logger: Logger) -> bool:
        """Whether the program has asked for this logger, and has not disabled it."""
        if logger.disabled:
            return False
        if logger is self._present:  # We have created this one, so only a configuration shows its use.
            return bool(logger.handlers or logger.level or logger.filters)
        return True


def _reaches(record: LogRecord, logger: Logger, loggers: Sequence[Logger]) -> bool:
    """Whether the record goes to the handlers of `logger`, which is one of the active `loggers`."""
    is_hidden = any(not each.propagate and _is_below(each, logger) for each in loggers)
    if is_hidden:
        return False
    # If two names have different levels, the handlers of each keep to their own.
    levels = [each.level for each in _deciding(loggers) if each is logger or _is_below(each, logger)]
    return record.levelno >= min(levels, default=logging.NOTSET)


def _with_ancestors(names: Iterable[str]) -> list[str]:
    """Return each name followed by its ancestors, as in "a.b.c", "a.b", "a", without repetitions."""
    lineage: list[str] = []
    for name in names:
        while name:
            if name not in lineage:
                lineage.append(name)
            name, _, _ = name.rpartition(".")
    return lineage


def _is_below(logger: Logger, ancestor: Logger) -> bool:
    if logger is ancestor:
        return False
    return ancestor is logging.root or logger.name.startswith(f"{ancestor.name}.")


def _deciding(loggers: Sequence[Logger]) -> list[Logger]:
    """The loggers whose levels apply: those that have a level, and no descendant with one."""
    leveled = [each for each in loggers if each.level or each is logging.root]
    deciding = []
    for logger in leveled:
        is_overridden = any(_is_below(each, logger) for each in leveled)
        if not is_overridden:
            deciding.append(logger)
    return deciding
