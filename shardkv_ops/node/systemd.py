"""Installs a node or an archiver as a systemd service (`--install`), and tells systemd when it is ready."""

import json
import os
import pwd
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from string import Template

from shardkv.raft import DirectoryInUse
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.security.tls import Tls
from shardkv.wire.util.file_permissions import DIRECTORY_MODE
from shardkv.wire.util.files import replace_file, sync_directory
from shardkv_ops.node.addresses import check_addresses
from shardkv_ops.node.checks import LoginRejected, check_directory, check_join, check_options, lock_ports
from shardkv_ops.node.options import SupervisorOptions
from shardkv_ops.node.service_user import (
    find_configured_user,
    find_denied_path,
    find_drop_ins,
    has_access_drop_in,
)
from shardkv_ops.node.supervisor import Supervisor
from shardkv_ops.node.tls_installation import TlsInstallation
from shardkv_ops.process.directory.identity import CannotStart

USER = "shardkv"
ETC = Path("/etc/shardkv")
UNITS = Path("/etc/systemd/system")
# The name of each credential's copy, by its option. The key comes first, as a reload requires.
COPIES = {
    "tls-key": "node.key",
    "tls-cert": "node.pem",
    "tls-ca": "ca.pem",
    "tls-crl": "crl.pem",
    "secret-file": "secret",
}


class Service:
    """The service `shardkv-ROLE`. Its unit comes from the template of that name in this package."""

    def __init__(self, role: str) -> None:
        self.name = f"shardkv-{role}"
        self._is_node = role == "node"
        self.config = ETC / f"{role}.toml"
        self.credentials = ETC / role  # The directory of the service's own copies.
        self.environment_file = ETC / f"{role}-s3.env"
        self._files: dict[Path, bytes] = {}  # The credentials that `install` will write.

    def add_credential(self, name: str, content: bytes) -> str:
        """Have `install` write a file that only the service's user can read. Returns its path."""
        self._files[self.credentials / name] = content
        return str(self.credentials / name)

    def check(self, data: Path | None, *, is_renewal: bool = False) -> None:
        """Raise CannotStart unless this machine can run the service after `install` with these arguments."""
        directories = [data] if data else []
        keeps_unit = is_renewal and self._has_unit_for(data or self.credentials)
        if keeps_unit or has_access_drop_in(self.name, UNITS):
            _check_systemd(*directories)  # The operator's directives may give the service any permissions.
        else:
            check_machine(*directories)

    def install(
        self,
        data: Path | None,
        settings: Mapping[str, object],
        environment: Mapping[str, str] | None = None,
        *,
        is_renewal: bool = False,
    ) -> None:
        """Install and start the service with these options. It is restarted only if something has changed.

        It may write to the directory `data`. Only root can read `environment`. Raises CannotStart, OSError.
        A renewal replaces only the credentials, and keeps the unit and the options, which may have been edited,
        unless the unit is missing or names other paths.
        """
        data = data or self.credentials
        settings = self._with_copied_credentials(settings)
        keeps_unit = is_renewal and self._has_unit_for(data)
        user = self._owner_of_files(data, keeps_unit)
        self._create_directories(data, user)
        has_new_credentials = self._write_credentials(user)
        has_new_configuration = False
        if not keeps_unit:
            has_new_configuration = self._write_configuration(data, settings, environment)
        _run("systemctl", "daemon-reload")
        _run("systemctl", "enable", self.name)
        _run("systemctl", "restart" if has_new_credentials or has_new_configuration else "start", self.name)

    def _owner_of_files(self, data: Path, keeps_unit: bool) -> pwd.struct_passwd:
        """The user as whom the service will run. Root can use anyone's files, so it does not take them over."""
        default_user = _ensure_user(home=data)
        unit = [self._unit_file()] if keeps_unit else []
        configured = find_configured_user([*unit, *find_drop_ins(self.name, UNITS)])
        return default_user if configured is None or configured.pw_uid == 0 else configured

    def _unit_file(self) -> Path:
        return UNITS / f"{self.name}.service"

    def _has_unit_for(self, data: Path) -> bool:
        """Whether the installed unit names this interpreter and this directory.

        A comment in the unit records both, so an operator may edit its directives in any way.
        """
        unit = self._unit_file().read_bytes() if self._unit_file().exists() else b""
        unit = re.sub(rb"mountpoint \S+", b"", unit)  # That path is the disk's, and not the directory's.
        words = unit.replace(b"=", b" ").split()
        return os.fsencode(data) in words and any(_is_this_python(Path(os.fsdecode(each))) for each in words)

    def describe_outdated_unit(self, data: Path) -> str:
        """Return a warning if a node's unit does not let the service write to `data`, or else ""."""
        lines = re.findall(r"(?m)^ReadWritePaths=(.*)", self._unit_file().read_text(errors="replace"))
        paths = [word.strip('"').lstrip("-+") for line in lines for word in line.split()]
        if not paths or any(data.is_relative_to(path) for path in paths):
            return ""
        return (
            f"the edited unit {self._unit_file()} is kept, but its ReadWritePaths lacks {data}. To write it "
            f"again, run `shardkv node --install --config {self.config}` without TLS options"
        )

    def _with_copied_credentials(self, settings: Mapping[str, object]) -> dict[str, object]:
        """Read the credentials that the settings name. Returns settings that name the service's copies."""
        copied = dict(settings)
        for option, name in COPIES.items():
            if option not in settings:
                continue
            path = Path(str(settings[option]))
            # An archiver shares the files of this machine's node, so that it follows their renewals.
            if self._is_node or path.parent != NODE.credentials:
                copied[option] = self.add_credential(name, path.read_bytes())
        return copied

    def _create_directories(self, data: Path, user: pwd.struct_passwd) -> None:
        mask = os.umask(0o022)  # The service must be able to enter new parent directories.
        for directory in (data, self.credentials):
            directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
            # Root may have made a backup in a directory that belongs to the service.
            if directory.stat().st_uid != user.pw_uid or not self._is_node:
                _run("chown", "-R", "-H", f"{user.pw_uid}:{user.pw_gid}", str(directory))
        os.umask(mask)

    def _write_credentials(self, user: pwd.struct_passwd) -> bool:
        """Returns whether the service needs a restart to use them."""
        tls_files = {self.credentials / name for option, name in COPIES.items() if option.startswith("tls-")}
        needs_restart = False
        for path, content in self._files.items():
            # A node reloads all of its credentials, and an archiver its TLS files.
            is_reloaded = self._is_node or path in tls_files
            if not is_reloaded and _differs(path, content):
                needs_restart = True
            # A running service may read the file at any moment, so it gets its owner before it gets its name.
            staged = self.credentials / ".new"
            replace_file(staged, content)
            os.chown(staged, user.pw_uid, user.pw_gid, follow_symlinks=False)
            staged.replace(path)
        sync_directory(self.credentials)
        return needs_restart

    def _write_configuration(
        self, data: Path, settings: Mapping[str, object], environment: Mapping[str, str] | None
    ) -> bool:
        """Write the environment, the options and the unit. Returns whether any of them has changed."""
        template = Path(__file__).with_name(f"{self.name}.service").read_text()
        mount = mount_point(data)
        unit = Template(template).substitute(
            python=sys.executable,
            user=USER,
            data=data,
            mount=mount,
            disk_dependencies=_disk_dependencies(data, mount),
            config=self.config,
            credentials=self.credentials,
        )
        # A JSON string, number, boolean or list is valid TOML too.
        config = "".join(
            f"{name} = {json.dumps(each, ensure_ascii=False)}\n" for name, each in settings.items()
        )
        files = []  # Each has a path, a text and a mode.
        if environment is not None:
            files.append((self.environment_file, _format_environment(environment), 0o600))
        files.append((self.config, config, 0o644))
        files.append((self._unit_file(), unit, 0o644))
        has_changed = False
        for path, text, mode in files:
            has_changed |= _differs(path, text.encode())
            replace_file(path, text.encode(), mode)
        return has_changed


def _is_this_python(path: Path) -> bool:
    """Whether a path leads to this interpreter. Its directory counts too, because that selects the venv."""
    own = Path(sys.executable)
    with suppress(OSError):
        return path.is_absolute() and path.parent.samefile(own.parent) and path.samefile(own)
    return False


def _ensure_user(home: Path) -> pwd.struct_passwd:
    """The services' user, who is created at the first installation."""
    try:
        return pwd.getpwnam(USER)
    except KeyError:
        _run("useradd", "--system", "--user-group", "--home-dir", str(home), "--shell", "/bin/false", USER)
        return pwd.getpwnam(USER)


def _format_environment(environment: Mapping[str, str]) -> str:
    """The text of an `EnvironmentFile`. Within its double quotes, four characters need a backslash."""
    escaped = {name: re.sub(r'["\\`$]', r"\\\g<0>", value) for name, value in environment.items()}
    return "".join(f'{name}="{value}"\n' for name, value in sorted(escaped.items()))


NODE = Service("node")


def notify_ready() -> None:
    """Send READY=1 as sd_notify(3) does, if systemd has started this process."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # This stands for the zero byte that begins the name of an abstract socket.
        address = "\0" + address[1:]
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier:
        notifier.sendto(b"READY=1", address)


def own_unit() -> str:
    """The system service whose main process this is, or an empty string."""
    if os.environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
        with suppress(OSError):
            cgroups = Path("/proc/self/cgroup").read_text()
            # A system service has a line such as "0::/system.slice/shardkv-node.service".
            found = re.search(r"(?m):/(?:[^/]+\.slice/)+([^/]+)\.service$", cgroups)
            if found:
                return found[1]
    # Before release 248, systemd does not set that variable.
    return NODE.name if sys.argv[1:] == ["node", "--config", str(NODE.config)] else ""


def _check_systemd(*directories: Path) -> None:
    """Raise CannotStart unless this process can install a unit that names these directories."""
    for path in (*directories, *map(Path.resolve, directories), Path(sys.executable)):
        if not re.fullmatch(r"[\w/.+-]+", str(path)):
            raise CannotStart(f"a unit cannot name {path}: choose a path without spaces and symbols")
    if os.geteuid() or not shutil.which("systemctl"):
        raise CannotStart("--install needs systemd, and must run as root")


def check_machine(*directories: Path) -> None:
    """Raise CannotStart unless this process can install a unit for these directories that works unedited."""
    _check_systemd(*directories)
    reinstall = "install shardkv for all users and on the system's Python, such as with PIPX_HOME=/opt/pipx"
    _check_access(Path(sys.executable), os.X_OK, reinstall)
    _check_access(Path(__file__), os.R_OK, reinstall)
    for directory in directories:  # The installation gives the directory itself to the user.
        _check_access(directory, os.F_OK, "choose another directory, such as one in /var/lib")


def _check_access(path: Path, mode: int, advice: str) -> None:
    denied = find_denied_path(USER, path, mode)
    if denied is not None:
        verb = "enter" if denied.is_dir() else "use"
        raise CannotStart(
            f"the service would run as the user {USER}, who may not {verb} {denied}: {advice}. If you have "
            "edited the unit, which this command replaces, set `User=` with `systemctl edit` instead"
        )


async def check_installation(options: SupervisorOptions, *, is_renewal: bool = False) -> str:
    """Raise what a start with these options would, or CannotStart if the service cannot be installed.

    Returns a warning for the operator, if any.
    """
    ips, _ = await check_addresses(options)
    check_options(options)
    NODE.check(options.data, is_renewal=is_renewal)
    stored = check_directory(options, may_be_running=True)
    is_member = bool(stored and stored.founding.id)
    is_running = False
    # If the node already runs, it has locked the directory, and its ports are in use by itself.
    try:
        with ExitStack() as locks:
            check_directory(options)
            lock_ports(options, options.describe(stored), not is_member, locks, ips)
    except DirectoryInUse:
        is_running = True
    # The service's user becomes the owner of the directory, which must not affect other files.
    if stored is None and any(path.name != "lost+found" for path in options.data.glob("*")):
        raise CannotStart(f"{options.data} is not empty: give the node a directory of its own")
    renewal = None
    warnings = []
    if options.tls is not None:
        renewal = TlsInstallation(options, options.tls, _installed_tls())
        warnings.append(renewal.check_files())
    dialer = Supervisor(options).dialer
    try:
        warnings.append(await _check_peers(dialer, options, renewal if is_member else None))
        if renewal is not None and is_running:
            await renewal.check_running_node(dialer)
    finally:
        await dialer.close()
    return "; ".join(filter(None, warnings))


async def _check_peers(dialer: Dialer, options: SupervisorOptions, renewal: TlsInstallation | None) -> str:
    """Raise CannotStart if the other nodes reject this one. Returns a warning if that is to be expected."""
    try:
        await check_join(dialer, options.join)
    except LoginRejected as error:
        # The certificates of all nodes expire together, so the first renewed one works with no peer.
        if renewal is None or not (error.is_expiry or renewal.has_installed_expired):
            raise
        return f"the node reaches the others once their certificates are renewed too ({error.reason})"
    return ""


def _installed_tls() -> Tls:
    """The copies that an earlier installation has made. They may not exist."""
    cert, key, ca, crl = (NODE.credentials / COPIES[f"tls-{name}"] for name in ("cert", "key", "ca", "crl"))
    # The copy of a list stays behind when its option is removed.
    uses_crl = NODE.config.exists() and "tls-crl = " in NODE.config.read_text()
    return Tls(cert, key, ca, crl if uses_crl else None)


def _differs(path: Path, content: bytes) -> bool:
    return not path.exists() or path.read_bytes() != content


def mount_point(path: Path) -> Path:
    """The mount point of the file system that has `path`."""
    # This table also shows bind mounts, unlike stat(2). The fifth field of each line is a mount point.
    table = Path("/proc/self/mountinfo")
    mounts = {Path(os.fsdecode(line.split()[4])) for line in table.read_bytes().splitlines()}
    path = path.resolve()
    return next((each for each in (path, *path.parents) if each in mounts), Path("/"))


def _disk_dependencies(data: Path, mount: Path) -> str:
    """The lines of a unit that start it after the file system `mount`, which has the directory `data`.

    They must not require that mount. If a required unit fails, as a mount does when its disk is late, systemd
    drops the start job and never tries again, because `Restart=` applies only to a process that has run
    (systemd.unit(5), systemd.service(5)). A unit that only wants the mount goes on to `ExecStartPre`, whose
    check of the mount point fails and is repeated.
    """
    if mount == Path("/"):
        # The root file system is never late, but that check would miss a disk that is added later.
        return f"RequiresMountsFor={data}"
    unit = _mount_unit(mount)
    return f"Wants={unit}\nAfter={unit}"


def _mount_unit(mount: Path) -> str:
    """The name of a mount point's unit, as `systemd-escape --path --suffix=mount` prints it."""
    relative = os.fsencode(mount).strip(b"/")
    escaped = re.sub(rb"^\.|[^\w/:.]", lambda found: rb"\x%02x" % found[0][0], relative)
    return f"{escaped.decode().replace('/', '-')}.mount"


def _run(*command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        raise CannotStart(f"`{' '.join(command)}` has failed: {' '.join(done.stderr.split())}")
