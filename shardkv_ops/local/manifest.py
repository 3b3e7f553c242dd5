"""The manifest of a local cluster, DIR/cluster.json, which holds the plan and the state of every process.

The whole file is replaced whenever a process starts.

DIR may be renamed at any time. Replicas run in it with relative paths, so they move with it. After a rename or
a copy, the paths and pids in the manifest may be outdated, so a process's open files decide to which copy it
belongs.
"""

import json
import os
import re
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Self

from shardkv.shardctrler.balance.modes import DRY_RUN
from shardkv.wire.util.address import split_address
from shardkv.wire.util.bounded_json import parse_json
from shardkv.wire.util.files import replace_file
from shardkv.wire.util.os_errors import describe_os_error
from shardkv.wire.util.text_files import UnreadableText, read_text
from shardkv_ops.local.errors import ClusterError
from shardkv_ops.local.processes import (
    Process,
)
from shardkv_ops.local.search import open_directory
from shardkv_ops.process.file_names import IDENTITY
from shardkv_ops.process.secret_file import MANIFEST, SECRET, fresh_secret, write_secrets

MANIFEST_ADVICE = (
    "Restore a copy of the file, or start each replica by hand with `shardkv serve`: the file identity.json "
    "in its directory has its group and number"
)


@dataclass
class Manifest:
    """The contents of DIR/cluster.json."""

    directory: Path
    cluster: str = ""
    shards: int = 8
    ephemeral: bool = False
    auto: str = DRY_RUN  # The balancer's initial mode.
    # The paths of the TLS files by name (cert, key, ca). Empty without TLS.
    tls: dict[str, str] = field(default_factory=dict)
    # Whether leaders serve reads under a lease, without a round trip to the followers.
    read_lease: bool = False
    processes: list[Process] = field(default_factory=list)
    # The groups that have left the shard map and are no longer needed. They stay stopped until they join again.
    left: list[int] = field(default_factory=list)
    # The files that an ephemeral cluster has found in its directory, and so must not delete.
    earlier_files: list[str] = field(default_factory=list)

    @classmethod
    def load(cls, directory: Path) -> Self:
        """Load DIR/cluster.json. Raises ClusterError if it is missing or corrupt."""
        path = directory / MANIFEST
        try:
            found = parse_json(read_text(path))
        except UnreadableText as error:
            if isinstance(error.__cause__, FileNotFoundError):
                raise ClusterError(f"no cluster was started in {directory}: {path} does not exist") from None
            if isinstance(error.__cause__, OSError):
                raise ClusterError(describe_os_error(error.__cause__)) from None
            raise ClusterError(f"{error}. {MANIFEST_ADVICE}") from None
        except ValueError as error:
            raise ClusterError(f"{path} is corrupt: {error}. {MANIFEST_ADVICE}") from None
        try:
            loaded = cls(
                directory=directory,
                cluster=found["cluster"],
                shards=found["shards"],
                ephemeral=found["ephemeral"],
                auto=found.get("auto", DRY_RUN),
                tls=found.get("tls", {}),
                read_lease=found.get("read_lease", False),
                processes=[Process(**process) for process in found["processes"]],
                left=list(map(int, found.get("left", []))),
                earlier_files=list(map(str, found.get("earlier_files", []))),
            )
        except (KeyError, TypeError, AttributeError, ValueError) as error:
            raise ClusterError(
                f"{path} is corrupt: {type(error).__name__}: {error}. {MANIFEST_ADVICE}"
            ) from None
        if not _has_same_types(loaded, cls(directory)) or not all(
            _has_same_types(each, Process("", 0, 0, "", 0, ""))
            and _is_address(each.address)
            and all(isinstance(argument, str) for argument in each.started_as)
            for each in loaded.processes
        ):
            raise ClusterError(f"{path} is corrupt: a field has a value of a wrong type. {MANIFEST_ADVICE}")
        loaded._follow_directory(Path(str(found.get("directory", directory.resolve()))))
        if any(loaded._is_other_cluster(home) for home in loaded.running_directories()):
            for process in loaded.processes:  # This is a copy, which must not stop the original's processes.
                process.pid = 0
        return loaded

    def _follow_directory(self, before: Path) -> None:
        """Update the plan's paths if the directory was moved or copied from `before`."""
        now = self.directory.resolve()

        def moved(path: str) -> str:
            if now == before or not os.path.isabs(path):
                return path
            # A path outside the directory, such as ../pki/ca.pem, has moved too if the whole project has.
            candidate = os.path.normpath(now / os.path.relpath(path, before))
            return candidate if Path(path).is_relative_to(before) or os.path.exists(candidate) else path

        for process in self.processes:
            # In another working directory, the relative --data of a replica that has stayed would be empty.
            if moved(process.data) != process.data:
                process.data, process.started_in = moved(process.data), moved(process.started_in)
            split_arguments = (re.split("(=)", argument, maxsplit=1) for argument in process.started_as)
            process.started_as = ["".join(map(moved, parts)) for parts in split_arguments]
            # Releases up to 0.12 saved the old paths of running processes together with the new `directory`.
            planned = now / Path(process.data).name
            if not process.started_as and os.path.exists(planned):
                process.data = str(planned.resolve())
        self.tls = {name: moved(path) for name, path in self.tls.items()}

    def running_directories(self) -> Iterator[Path]:
        """For each running process, the directory in which its own directory is now."""
        for process in self.processes:
            found = open_directory(process.pid, Path(process.data).name) if process.pid else None
            if found is not None:
                yield found.parent

    def _is_other_cluster(self, directory: Path) -> bool:
        """Whether `directory` has another local cluster, or another copy of this one."""
        return os.path.exists(directory / MANIFEST) and not directory.samefile(self.directory)

    def save(self) -> None:
        """Write the plan. Raises ClusterError if that fails, as on a full disk."""
        path = self.directory / MANIFEST
        for process in self.processes:
            process.has_data |= os.path.exists(Path(process.data) / IDENTITY)
        manifest = {
            "directory": str(self.directory.resolve()),
            "controllers": self.addresses("controller", 0),
            "groups": {str(gid): self.addresses("group", gid) for gid in self.gids()},
            "processes": [asdict(process) for process in self.processes],
            "cluster": self.cluster,
            "shards": self.shards,
            "ephemeral": self.ephemeral,
            "auto": self.auto,
            "tls": self.tls,
            "read_lease": self.read_lease,
            "left": self.left,
            "earlier_files": self.earlier_files,
        }
        try:
            replace_file(path, (json.dumps(manifest, indent=1) + "\n").encode())
        except OSError as error:
            raise ClusterError(f"cannot write {describe_os_error(error)}") from None

    @property
    def secret_file(self) -> Path:
        """The file with the secret that the cluster's processes share."""
        return (self.directory / SECRET).resolve()

    def make_secret(self) -> None:
        """Create the secret if it is missing. This does nothing while processes run without one, because they
        would reject the new processes.
        """
        if not self.secret_file.exists() and not any(process.running for process in self.processes):
            write_secrets(self.secret_file, [fresh_secret()])

    @property
    def members(self) -> list[Process]:
        """The processes that should run."""
        return [process for process in self.processes if not process.retired and process.gid not in self.left]

    def replicas(self, role: str, gid: int) -> list[Process]:
        """The current members of a Raft group, even if it has left."""
        return [each for each in self.processes if (each.role, each.gid) == (role, gid) and not each.retired]

    def addresses(self, role: str, gid: int) -> list[str]:
        """The addresses of the members with this role and group number."""
        return [process.address for process in self.replicas(role, gid)]

    def gids(self) -> list[int]:
        return sorted({each.gid for each in self.processes if each.role == "group" and not each.retired})


def _has_same_types(loaded: Manifest | Process, sample: Manifest | Process) -> bool:
    """Whether each field has the type that it has in `sample`."""
    return all(
        type(value) is type(getattr(sample, name))
        for name, value in vars(loaded).items()
        if name != "directory"
    )


def _is_address(text: str) -> bool:
    try:
        split_address(text)
    except ValueError:
        return False
    return True
