"""The entry point of `shardkv` and `python -m shardkv`. It runs the command line, or names the extra to install.

Without extras, the package is only the client library.
"""

from __future__ import annotations

import os
import sys

NO_ANSWER = 3  # exit status
CLI = {"click", "rich"}
SERVER = {
    *("cryptography", "google_crc32c", "grpc", "grpc_health", "grpc_reflection", "prometheus_client"),
    *("rocksdict", "uvloop"),
}
EXTRAS = dict.fromkeys(CLI, "cli") | dict.fromkeys(SERVER, "server") | {"redis": "redis"}  # by package


def main() -> None:
    try:
        import signal  # with what it needs, this takes as long as Python's own start. Until then, Ctrl-C raises an exception
    except KeyboardInterrupt:
        sys.exit(130)
    open_standard_files()
    trim_environment()
    before = outside = signal.getsignal(signal.SIGINT)
    if before is signal.default_int_handler:  # nohup ignores the signal, and so should we
        outside = signal.SIG_DFL  # Ctrl-C during the imports, or a second one at the end, prints no traceback
    signal.signal(signal.SIGINT, outside)
    if sys.argv[1:2] == ["health"]:  # every container runs this every few seconds, so skip the imports
        from shardkv.cli import probe

        status = probe.run(sys.argv[2:])
        if status is not None:
            sys.exit(status)
    try:
        from shardkv.cli.main import main as run

        signal.signal(signal.SIGINT, before)
        run()
    except ModuleNotFoundError as error:
        missing = (error.name or "").split(".")[0]
        if missing not in EXTRAS:
            raise
        extra = EXTRAS[missing]
        sys.exit(f"shardkv: this command needs the package {missing}: run pip install 'shardkv[{extra}]'")
    except SystemExit as ended:
        if ended.code == NO_ANSWER:
            sys.stdout.flush()
            os._exit(NO_ANSWER)  # Python would wait for threads, and one may look up a host's name for minutes
        raise
    except KeyboardInterrupt:  # a second Ctrl-C, while the command reports the first
        sys.exit(130)
    finally:
        signal.signal(signal.SIGINT, outside)


def trim_environment() -> None:
    """Remove line ends of Windows, which a shell keeps when it reads `. archive.env`. They would become part of names and paths."""
    for name, value in list(os.environ.items()):
        if name.startswith(("SHARDKV_", "AWS_")) and value.endswith("\r"):
            os.environ[name] = value.rstrip("\r")


def open_standard_files() -> None:
    """Open closed standard files as /dev/null. Otherwise a file or socket gets their number, and libraries print into it."""
    for name, mode in (("stdin", "r"), ("stdout", "w"), ("stderr", "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, mode))  # noqa: SIM115 (as long as we run)


if __name__ == "__main__":
    main()
