"""A logging configuration that names a logger of any release gets its records, exactly once."""

import importlib
import io
import logging
import logging.config
import re
import subprocess

import pytest

from shardkv.wire.util.logger_names import LOGGER_NAMES
from shardkv.wire.util.loggers import logger_of, logger_with_aliases
from tests.check.sources import MOUNTED, PACKAGES, ROOT
from tests.compat.releases import COMMITS

FIRST_RELEASE = "f3823ff"  # It installed `raft` and `shardctrler` as top-level packages.
PRESENT, FORMER, FIRST = "shardkv.wire.rpc.dialer", "shardkv.wire.dialer", "raft.rpc"
INI = """
[loggers]
keys = root, named
[handlers]
keys = root, own
[formatters]
keys =
[logger_root]
handlers = root
[logger_named]
qualname = {name}
level = INFO
handlers = own
propagate = {propagate:d}
[handler_root]
class = tests.compat.test_loggers.Recorder
[handler_own]
class = tests.compat.test_loggers.Recorder
"""


class Recorder(logging.Handler):
    def __init__(self):
        super().__init__()
        self.seen = []

    def emit(self, record):
        self.seen.append((record.name, record.levelname))


def recorder_at(name, level=logging.NOTSET):
    logging.getLogger(name).addHandler(recorder := Recorder())
    logging.getLogger(name).setLevel(level)
    return recorder


def logger_names_of(commit):
    """The commit's `LOGGER_NAMES`. Before 0.14, there was no such table."""
    command = ["git", "show", f"{commit}:wire/util/logger_names.py"]
    shown = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    names = {}
    exec(shown.stdout, names)
    return names.get("LOGGER_NAMES", {})


def modules_with_loggers(*commits):
    """Yield the module and the logger's name for each logger of these commits, or else of the working tree."""
    command = ["git", "grep", "-E", "^log(ger)? = logg", *commits, "--", *PACKAGES[:-1]]
    found = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=60)
    if found.returncode > 1:
        pytest.skip("this checkout lacks the history of the releases: `git fetch --unshallow` brings it")
    tables = {commit: logger_names_of(commit) for commit in commits}
    for commit, path, literal in re.findall(
        r'(?m)^(?:(\w+):)?(\S+)\.py:log(?:ger)? = [\w.]+\((?:"([\w.]+))?', found.stdout
    ):
        is_mounted = path.startswith(MOUNTED) and commit != FIRST_RELEASE
        module = "shardkv." * is_mounted + path.replace("/", ".")
        from_table, *_ = tables.get(commit, {}).get(module.removeprefix("shardkv."), [""])
        yield module, literal or from_table or module


def logger_in(module):
    names = vars(importlib.import_module(module))
    return names.get("log") or names["logger"]


@pytest.fixture
def root(monkeypatch):
    """Give the test an empty hierarchy of loggers, and return a recorder at its root."""
    fresh = logging.RootLogger(logging.WARNING)
    monkeypatch.setattr(logging, "root", fresh)
    monkeypatch.setattr(logging.Logger, "root", fresh)
    monkeypatch.setattr(logging.Logger, "manager", logging.Manager(fresh))
    # `dictConfig` and `fileConfig` would close the handlers of pytest.
    monkeypatch.setattr(logging.config, "_clearExistingHandlers", lambda: None)
    return recorder_at("", logging.WARNING)


def dialer_log():
    return logger_of(PRESENT)


@pytest.mark.processes
def test_every_logger_of_every_release_gets_records(monkeypatch):
    logs = [logger_in(module) for module, _ in modules_with_loggers()]
    released = {name for _, name in modules_with_loggers(FIRST_RELEASE, *COMMITS.values())}
    assert {"shardkv.server.audit", "shardkv.wire.dialer", "raft.rpc"} < released
    # The loggers that this test creates must not outlive it.
    monkeypatch.setattr(logging.Logger.manager, "loggerDict", dict(logging.Logger.manager.loggerDict))
    senders = {}
    for name in released:
        sent = senders[name] = []
        logger = logging.Logger.manager.loggerDict.get(name)
        if not isinstance(logger, logging.Logger):
            logger = logging.Logger.manager.loggerDict[name] = logging.Logger(name)
        monkeypatch.setattr(logger, "filters", [lambda record, sent=sent: sent.append(record.name) or True])
    for log in logs:
        log.critical("a record")
    lost = sorted(name for name in released if not senders[name])
    assert not lost, "add these names to `LOGGER_NAMES`, for the modules that have their code now"
    assert senders["shardkv.server.audit"] == ["shardkv.server.access.audit"]


@pytest.mark.processes
def test_records_keep_the_names_of_the_last_release():
    """Operators search their logs for these names, so an alias is not enough."""
    *_, last_release = COMMITS.values()
    released = {name for _, name in modules_with_loggers(last_release)}
    present = {logger_in(module).name for module, _ in modules_with_loggers()}
    assert released - present == set()


@pytest.mark.processes
def test_each_row_of_the_table_is_used_by_its_module():
    assert LOGGER_NAMES.keys() <= {module.removeprefix("shardkv.") for module, _ in modules_with_loggers()}
    for module, (name, *_) in LOGGER_NAMES.items():
        assert logger_in(f"shardkv.{module}").name == (name or f"shardkv.{module}")
        # A module that asked `logging` directly would lose its former names.
        assert importlib.import_module(f"shardkv.{module}").logger_of is logger_of


def test_a_module_without_a_row_gets_its_ordinary_logger():
    assert logger_of("shardkv.new_module") is logging.getLogger("shardkv.new_module")


def with_calls(name, propagate):
    recorder_at(name, logging.INFO)
    logging.getLogger(name).propagate = propagate


def with_dict(name, propagate):
    logging.config.dictConfig(
        {
            "version": 1,
            "handlers": {"root": {"()": Recorder}, "own": {"()": Recorder}},
            "root": {"handlers": ["root"]},
            "loggers": {name: {"level": "INFO", "handlers": ["own"], "propagate": propagate}},
        }
    )


def with_file(name, propagate):
    logging.config.fileConfig(io.StringIO(INI.format(name=name, propagate=propagate)))


@pytest.mark.parametrize("configure", [with_calls, with_dict, with_file])
@pytest.mark.parametrize("name", [PRESENT, FORMER, FIRST, "raft", "shardkv.wire.rpc", "shardkv"])
@pytest.mark.parametrize(("is_imported", "propagate"), [(True, True), (True, False), (False, True)])
def test_a_configuration_may_use_any_name(root, configure, name, is_imported, propagate):
    log = dialer_log() if is_imported else None
    configure(name, propagate)
    log = log or dialer_log()
    log.debug("too detailed")
    log.info("wanted")
    # pytest adds handlers of its own to the root, after ours.
    own, at_root = logging.getLogger(name).handlers[0], logging.root.handlers[0]
    assert own.seen == [(PRESENT, "INFO")] and at_root.seen == own.seen * propagate


@pytest.mark.parametrize(("earlier", "later"), [(FORMER, PRESENT), (PRESENT, FORMER), (FIRST, PRESENT)])
def test_a_later_configuration_replaces_one_with_another_name(root, earlier, later):
    log = dialer_log()
    with_dict(earlier, False)
    (replaced,) = logging.getLogger(earlier).handlers
    with_dict(later, True)
    log.info("wanted")
    assert not replaced.seen
    assert logging.getLogger(later).handlers[0].seen == logging.root.handlers[0].seen == [(PRESENT, "INFO")]


def test_two_names_keep_their_levels_and_share_no_record_twice(root):
    log, former, present = dialer_log(), recorder_at(FORMER, logging.ERROR), recorder_at(PRESENT, logging.INFO)
    logging.getLogger(FIRST).addHandler(present)
    log.info("detail")
    log.error("failure")
    assert former.seen == [(PRESENT, "ERROR")]
    assert present.seen == root.seen == [(PRESENT, "INFO"), (PRESENT, "ERROR")]


@pytest.mark.parametrize("name", [PRESENT, FORMER])
@pytest.mark.parametrize(
    ("setting", "value"), [("level", logging.ERROR), ("disabled", True), ("filters", [lambda record: False])]
)
def test_either_name_can_silence_the_logger(root, name, setting, value):
    log, parent = dialer_log(), recorder_at("shardkv", logging.DEBUG)
    setattr(logging.getLogger(name), setting, value)
    log.warning("unwanted")
    assert not parent.seen and not root.seen


def test_a_record_names_its_call_site_and_obeys_the_global_switch(root):
    log, sites = dialer_log(), []
    logging.getLogger(FORMER).addFilter(lambda record: sites.append(record.pathname))
    log.warning("wanted")
    logging.disable(logging.WARNING)
    log.warning("unwanted")
    assert sites == [__file__]


def test_the_filters_of_an_ancestor_do_not_apply(root):
    log, former = dialer_log(), recorder_at(FORMER)
    logging.getLogger("shardkv").addFilter(lambda record: False)
    log.warning("wanted")
    assert former.seen == root.seen == [(PRESENT, "WARNING")]


def test_a_name_that_only_begins_like_another_is_not_its_descendant(root):
    log, former = logger_with_aliases(f"{FORMER}_pool", FORMER), recorder_at(FORMER, logging.INFO)
    logging.getLogger(log.name).setLevel(logging.ERROR)
    log.info("wanted")
    assert former.seen == [(log.name, "INFO")]


def test_a_root_without_a_level_gets_every_record(root):
    log, former = dialer_log(), recorder_at(FORMER)
    logging.root.setLevel(logging.NOTSET)
    log.debug("wanted")
    assert former.seen == root.seen == [(PRESENT, "DEBUG")]


def test_a_configuration_that_mentions_no_name_disables_the_logger(root):
    log = dialer_log()
    logging.getLogger("raft")
    with_dict("another.program", True)
    log.error("unwanted")
    assert not logging.root.handlers[0].seen


def test_a_caller_can_tell_which_levels_a_former_name_has_enabled(root):
    log = dialer_log()
    logging.getLogger(FORMER).setLevel(logging.INFO)
    assert log.isEnabledFor(logging.INFO) and not log.isEnabledFor(logging.DEBUG)


def test_the_handler_of_an_ancestor_keeps_to_the_level_of_its_own_descendant(root):
    log, ancestor = dialer_log(), recorder_at("raft")
    logging.getLogger(FIRST).setLevel(logging.ERROR)
    logging.getLogger(PRESENT).setLevel(logging.INFO)
    log.info("detail")
    log.error("failure")
    assert ancestor.seen == [(PRESENT, "ERROR")]


@pytest.mark.parametrize(
    ("disabled", "used", "setting", "value"),
    [
        (FORMER, PRESENT, "handlers", [logging.NullHandler()]),
        (FORMER, PRESENT, "level", logging.INFO),
        (FORMER, PRESENT, "filters", [lambda record: True]),
        (PRESENT, FORMER, "propagate", True),  # A former logger exists only if the program has asked for it.
    ],
)
def test_a_disabled_name_does_not_silence_a_program_that_uses_another(root, disabled, used, setting, value):
    log = dialer_log()
    logging.getLogger(disabled).disabled = True
    setattr(logging.getLogger(used), setting, value)
    log.warning("wanted")
    assert root.seen == [(PRESENT, "WARNING")]
