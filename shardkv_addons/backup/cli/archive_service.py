"""`backup archive --install`: passes the command's options, credentials and environment on to a service."""

import os
import pwd
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from shardkv.wire.security.auth import Login, Operator
from shardkv.wire.util.files import TEMPORARY_SUFFIX
from shardkv_addons.backup.retention.reserve import RESERVE_NAME
from shardkv_addons.backup.stores.encryption import KEY_ID_FILE, read_key_file
from shardkv_addons.backup.stores.open import describe_missing_packages, normalize_url
from shardkv_addons.backup.stores.store import TOP_DIRECTORIES, is_backup_object
from shardkv_ops.admin.errors import Failed, convert_errors
from shardkv_ops.cli.shared.options import find_login, find_tls
from shardkv_ops.cli.shared.output import warn
from shardkv_ops.node import systemd
from shardkv_ops.process.directory.identity import CannotStart

# The service cannot read the operator's profiles, so it gets their contents instead of these variables.
RESOLVED_VARIABLES = ("AWS_PROFILE", "AWS_DEFAULT_PROFILE", "AWS_CONFIG_", "AWS_SHARED_", "AWS_ENDPOINT")
# The service finds the machine's role by itself. These are botocore's names for the sources of such a role.
MACHINE_ROLES = ("container-role", "iam-role")
PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY")
EXPIRING_CREDENTIALS = (
    "these S3 credentials expire, and the service could not renew its copy of them. Repeat this command with "
    "permanent keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or without keys and a profile on a machine "
    "that has a role. To use a profile, run `shardkv backup archive` without --install, as the profile's owner"
)


@convert_errors(CannotStart, Failed)
def install_archiver(
    url: str,
    endpoint: str,
    region: str,
    key_file: Path | None,
    controllers: Sequence[str],
    options: Mapping[str, object],
    check: Callable[[], object],
) -> str:
    """Install the service, once `check` has tried the cluster and the store. Returns the service's name."""
    service = systemd.Service("archive")
    url = normalize_url(url)
    directory = Path(url.removeprefix("file://")) if url.startswith("file:///") else None
    service.check(directory)
    if directory is not None:
        # The service's user becomes the owner of the directory, which must not affect other files.
        if (other := _find_other_file(directory)) is not None:
            advice = "move them away, or give the backups a directory of their own"
            raise Failed(f"{directory} has other files, such as {other}: {advice}")
    environment = {} if directory else _s3_environment(service, endpoint, region)
    check()
    settings: dict[str, object] = {"url": url, "controllers": controllers}
    settings |= {name: value for name, value in options.items() if value}
    tls = find_tls()
    if tls is not None:
        settings |= {f"tls-{name}": str(getattr(tls, name).absolute()) for name in tls.files()}
    match find_login():
        case Login(name, token):
            settings |= {"user": name, "token-file": service.add_credential("token", token.encode())}
        case Operator(_, file):
            secret = Path(file or "").absolute()
            settings["secret-file"] = str(secret)
            if secret.parent != systemd.NODE.credentials:
                warn("shardkv: the service has a copy of the secret: repeat this command after it is renewed")
    if key_file is not None:  # A new key must not replace what may be the last copy of an earlier one.
        name = f"{read_key_file(key_file).id}.key"
        settings["key-file"] = service.add_credential(name, key_file.read_bytes())
    service.install(directory, settings, environment)
    return service.name


def _find_other_file(directory: Path) -> Path | None:
    """A file that is no part of a store. Below the top, it counts only if the service does not own it yet."""
    expected = {*TOP_DIRECTORIES, KEY_ID_FILE, RESERVE_NAME, "lost+found"}
    for path in directory.glob("*"):
        if path.name not in expected:
            return path
    service_uids = {each.pw_uid for each in pwd.getpwall() if each.pw_name == systemd.USER}
    for top in TOP_DIRECTORIES:
        for path in (directory / top).rglob("*"):
            is_ours = is_backup_object(str(path.relative_to(directory))) or path.suffix == TEMPORARY_SUFFIX
            if not is_ours and path.is_file() and path.lstat().st_uid not in service_uids:
                return path
    return None


def _s3_environment(service: systemd.Service, endpoint: str, region: str) -> dict[str, str]:
    """The variables with which the service reaches the same bucket as this command. Raises Failed."""
    # Imported here, because a directory needs neither obstore nor boto3.
    try:
        from shardkv_addons.backup.stores.aws_session import (
            aws_session,
            find_credentials,
            find_endpoint,
            is_temporary,
        )
    except ImportError:
        raise Failed(describe_missing_packages()) from None

    found = {
        name: value
        for name, value in os.environ.items()
        if name.upper() in PROXY_VARIABLES
        or (name.startswith("AWS_") and not name.startswith(RESOLVED_VARIABLES))
    }
    with aws_session(region) as session:
        found["AWS_ENDPOINT_URL_S3"] = find_endpoint(session, endpoint)
        found["AWS_REGION"] = session.get_config_variable("region")
        # Keys in the environment come before a web identity.
        uses_web_identity = found.get("AWS_WEB_IDENTITY_TOKEN_FILE") and not found.get("AWS_ACCESS_KEY_ID")
        provider = None if uses_web_identity else find_credentials(session)
        if provider is not None and provider.credentials.method not in MACHINE_ROLES:
            keys = provider()
            found["AWS_ACCESS_KEY_ID"] = keys["access_key_id"]
            found["AWS_SECRET_ACCESS_KEY"] = keys["secret_access_key"]
            found["AWS_SESSION_TOKEN"] = keys["token"]
            if is_temporary(provider):
                _check_is_renewal(service)
    authorities = os.environ.get("SSL_CERT_FILE", "")
    if os.path.isfile(authorities):
        found["SSL_CERT_FILE"] = service.add_credential("s3-ca.pem", Path(authorities).read_bytes())
    return {name: value for name, value in found.items() if value}


def _check_is_renewal(service: systemd.Service) -> None:
    """Raise Failed unless the service has temporary keys already, in which case a refusal would stop it."""
    file = service.environment_file
    if not file.exists() or b"AWS_SESSION_TOKEN=" not in file.read_bytes():
        raise Failed(f"the service was not installed or changed, because {EXPIRING_CREDENTIALS}")
    warn(f"shardkv: {EXPIRING_CREDENTIALS}")
