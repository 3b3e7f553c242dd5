"""Loggers with aliases, which keep the logging configurations of earlier releases working.

A logger is named after its module, so moving code renames it. Such a module lists its former names:

    log = logger_with_aliases(__name__, "shardkv.server.audit")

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


def logger_with_aliases(name: str, *former_names: str) -> Logger:
    """Return an object that logs as `name`. To configure it, use `logging.getLogger` with any of the names."""
    return _AliasedLogger(name, former_names)


class _AliasedLogger(Logger):
    """It is not registered with `logging`, so `disable_existing_loggers` affects only the loggers behind it."""

    def __init__(self, name: str, former_names: Sequence[str]) -> None:
        super().__init__(name)
        self._present = logging.getLogger(name)
        self._names = (name, *former_names)
        self._lineage = _with_ancestors(self._names)
        # While none of these loggers exists, the present logger does all the work.
        self._aliases = {*former_names, *(set(self._lineage) - set(_with_ancestors([name])))}

    def isEnabledFor(self, level: int) -> bool:
        if not self._existing(self._aliases):
            return self._present.isEnabledFor(level)
        return level > self.manager.disable and any(level >= each.level for each in _deciding(self._active()))

    def handle(self, record: LogRecord) -> None:
        if not self._existing(self._aliases):
            self._present.handle(record)
            return
        loggers, merged = self._active(), Logger(self.name)
        deciding = _deciding(loggers)
        for logger in loggers:
            if logger.name in self._names:
                merged.filters += [each for each in logger.filters if each not in merged.filters]
            is_hidden = any(not each.propagate and _is_below(each, logger) for each in loggers)
            # If two names have different levels, the handlers of each keep to their own.
            levels = [each.level for each in deciding if each is logger or _is_below(each, logger)]
            if not is_hidden and record.levelno >= min(levels, default=logging.NOTSET):
                merged.handlers += [each for each in logger.handlers if each not in merged.handlers]
        merged.handle(record)

    def _existing(self, names: Iterable[str]) -> list[Logger]:
        return [each for each in map(self.manager.loggerDict.get, names) if isinstance(each, Logger)]

    def _active(self) -> list[Logger]:
        """The loggers that take part in a record, with the root. There are none if the logger is disabled.

        `dictConfig` and `fileConfig` disable every name that they do not mention. So a disabled name silences
        the record only if the program uses no other name.
        """
        disabled = [each for each in self._existing(self._names) if each.disabled]
        loggers = [each for each in self._existing(self._lineage) if each not in disabled]
        used = [
            each
            for each in loggers
            if not each.disabled and (each is not self._present or each.handlers or each.level or each.filters)
        ]
        if any(all(_is_below(name, each) for each in used) for name in disabled):
            return []
        return [*loggers, logging.root]


def _with_ancestors(names: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(name.rsplit(".", n)[0] for name in names for n in range(name.count(".") + 1)))


def _is_below(logger: Logger, ancestor: Logger) -> bool:
    return logger is not ancestor and (ancestor is logging.root or logger.name.startswith(f"{ancestor.name}."))


def _deciding(loggers: Sequence[Logger]) -> list[Logger]:
    """The loggers whose levels apply: those that have a level, and no descendant with one."""
    leveled = [each for each in loggers if each.level or each is logging.root]
    return [logger for logger in leveled if not any(_is_below(each, logger) for each in leveled)]
