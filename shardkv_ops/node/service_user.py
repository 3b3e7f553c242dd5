"""Predicts whether a service's user may use a path, as path_resolution(7) describes.

It cannot ask the kernel, because the user may not exist yet, and a rejected installation must create nothing.
"""

import os
import pwd
import re
from collections.abc import Iterable, Iterator
from pathlib import Path

ACL_ATTRIBUTE = "system.posix_acl_access"
# With one of these directives, the permissions of the unit's user no longer decide whether the service starts.
ACCESS_DIRECTIVE = re.compile(
    rb"(?m)^\s*(User|Group|SupplementaryGroups|AmbientCapabilities|BindPaths|BindReadOnlyPaths|ExecStart)\s*="
)
USER_DIRECTIVE = re.compile(rb"(?m)^[ \t]*User[ \t]*=(.*)")


def find_drop_ins(service: str, units: Path) -> list[Path]:
    """The drop-ins of the service and of all `shardkv-` services, in the order that systemd applies them."""
    found = [*units.glob("shardkv-.service.d/*.conf"), *units.glob(f"{service}.service.d/*.conf")]
    by_name = {path.name: path for path in found}  # The service's own file hides a shared one of its name.
    return [path for _, path in sorted(by_name.items()) if path.is_file()]


def has_access_drop_in(service: str, units: Path) -> bool:
    """Whether a drop-in of the service has such a directive."""
    return any(ACCESS_DIRECTIVE.search(path.read_bytes()) for path in find_drop_ins(service, units))


def find_configured_user(files: Iterable[Path]) -> pwd.struct_passwd | None:
    """The user in the last `User=` of these unit files, or None if they name no existing user."""
    names = [name for path in files for name in USER_DIRECTIVE.findall(path.read_bytes())]
    name = os.fsdecode(names[-1]).strip() if names else ""
    try:
        return pwd.getpwuid(int(name)) if name.isdecimal() else pwd.getpwnam(name)
    except KeyError:
        return None


def find_denied_path(name: str, path: Path, mode: int) -> Path | None:
    """The directory or file that keeps this user from using `path`, if any. `mode` is that of `os.access`."""
    user = next((each for each in pwd.getpwall() if each.pw_name == name), None)
    needed = [(directory, os.X_OK) for directory in _directories_entered(path)]
    needed.append((path, mode))
    return next((each for each, bits in needed if each.exists() and not _is_permitted(user, each, bits)), None)


def _directories_entered(path: Path) -> Iterator[Path]:
    """The directories above `path`, and above the target of each symbolic link on the way."""
    for step in (*reversed(path.parents), path):
        yield step.parent
        if step.is_symlink() and step.exists():  # A loop of links does not exist.
            yield from _directories_entered(step.parent / step.readlink())


def _is_permitted(user: pwd.struct_passwd | None, path: Path, mode: int) -> bool:
    found = path.stat()
    granted = found.st_mode  # Its lowest three bits are for other users, which includes a new one.
    if user is not None:
        if user.pw_uid == 0:
            return True
        if user.pw_uid == found.st_uid:
            granted >>= 6
        elif found.st_gid in os.getgrouplist(user.pw_name, user.pw_gid):
            granted >>= 3
        elif _has_acl(path):  # The list may name the user. The group's bits are the most that it can grant.
            granted |= granted >> 3
    return granted & mode == mode


def _has_acl(path: Path) -> bool:
    try:
        return ACL_ATTRIBUTE in os.listxattr(path)
    except OSError:  # The file system has no extended attributes.
        return False
