"""Resolves the credentials, endpoint and region for S3 from the same sources as AWS's own tools.

obstore reads only the environment, not the profiles in `~/.aws`. Without credentials it queries the EC2
metadata service, which blocks for minutes on any other machine. So this module checks first, and reports what
is missing.
"""

import configparser
import os
import re
from collections.abc import Mapping
from pathlib import Path

from shardkv.wire.util.text_files import UnreadableText, read_text
from shardkv_addons.backup.manifest import BackupError

# If one of these variables is set, obstore finds the credentials itself, or needs none. As in botocore, they
# take precedence over the profile.
OVERRIDING_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_SKIP_SIGNATURE")
# These variables lead obstore to the role of a container or an instance, which comes after the profile.
ROLE_VARIABLES = (
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
    "AWS_METADATA_ENDPOINT",
)
# A profile with one of these settings has an identity of its own, so the machine's role must not replace it.
DELEGATION_SETTINGS = {"role_arn", "credential_process"}
IDENTITY_SETTINGS = DELEGATION_SETTINGS | {"sso_session", "sso_start_url", "aws_access_key_id"}
# This maps the settings of a profile to obstore's options.
OPTION_NAMES = {
    "aws_access_key_id": "access_key_id",
    "aws_secret_access_key": "secret_access_key",
    "aws_session_token": "session_token",
}
CREDENTIALS_ADVICE = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"


def find_credentials(environment: Mapping[str, str], home: Path, system: Path = Path("/sys")) -> dict[str, str]:
    """Return the profile's keys and region as obstore options. Raises BackupError.

    The result is empty if obstore finds the keys itself.
    """
    if any(environment.get(name) for name in OVERRIDING_VARIABLES):
        return {}
    profile, settings = _profile_name(environment), _profile(environment, home)
    if all(settings.get(name) for name in ("aws_access_key_id", "aws_secret_access_key")):
        keys = {option: settings[setting] for setting, option in OPTION_NAMES.items() if setting in settings}
        return keys | ({"region": settings["region"]} if "region" in settings else {})
    is_named = bool(environment.get("AWS_PROFILE") or environment.get("AWS_DEFAULT_PROFILE"))
    has_identity = bool(settings.keys() & IDENTITY_SETTINGS)
    if is_named and not settings:
        raise BackupError(
            f"there is no profile {profile} in {' or '.join(map(str, _files(environment, home)))}"
        )
    if not (is_named and has_identity) and any(environment.get(name) for name in ROLE_VARIABLES):
        return {}
    if not (is_named and has_identity) and not settings.keys() & DELEGATION_SETTINGS and _is_ec2(system):
        return {}  # The instance's IAM role provides the credentials.
    if is_named or has_identity:
        raise BackupError(
            f"the profile {profile} has no keys of its own: "
            f"`aws configure export-credentials --profile {profile} --format env` "
            "prints variables that shardkv understands"
        )
    raise BackupError(f"there are no credentials for S3: {CREDENTIALS_ADVICE}")


def find_region(given: str, environment: Mapping[str, str], home: Path) -> str:
    """The region from the option, the environment or the profile, in that order. Raises BackupError."""
    named = given or environment.get("AWS_REGION") or environment.get("AWS_DEFAULT_REGION")
    return named or _profile(environment, home).get("region", "")


def find_endpoint(given: str, environment: Mapping[str, str], home: Path) -> str:
    """The endpoint from the option, the environment or the profile. Empty means Amazon. Raises BackupError."""
    if given and given != environment.get("AWS_ENDPOINT_URL"):  # That variable is the option's default.
        return given
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"):
        if environment.get(name):
            return environment[name]
    profile = _profile(environment, home)
    ignored = environment.get("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS")
    if (ignored or profile.get("ignore_configured_endpoint_urls", "")).lower() == "true":
        return ""
    if name := profile.get("services", ""):
        _, config = _files(environment, home)
        services = _section(config, f"services {name}")
        if not services:
            raise BackupError(f"{config} has no section [services {name}], which the profile refers to")
        if nested := re.search(r"(?m)^endpoint_url *= *(\S+)", services.get("s3", "")):
            return nested[1].strip("\"'")
    return profile.get("endpoint_url", "")


def _profile_name(environment: Mapping[str, str]) -> str:
    return environment.get("AWS_PROFILE") or environment.get("AWS_DEFAULT_PROFILE") or "default"


def _files(environment: Mapping[str, str], home: Path) -> tuple[Path, Path]:
    """The credentials file and the config file."""
    credentials = environment.get("AWS_SHARED_CREDENTIALS_FILE") or home / ".aws/credentials"
    config = environment.get("AWS_CONFIG_FILE") or home / ".aws/config"
    return Path(os.path.expanduser(credentials)), Path(os.path.expanduser(config))


def _profile(environment: Mapping[str, str], home: Path) -> dict[str, str]:
    """The settings of the selected profile. The credentials file overrides the config file."""
    name, (credentials, config) = _profile_name(environment), _files(environment, home)
    default = _section(config, name) if name == "default" else {}
    return default | _section(config, f"profile {name}") | _section(credentials, name)


def _section(path: Path, name: str) -> dict[str, str]:
    """One section, without quotes and inline comments. Empty if it is missing. Raises BackupError."""
    parser = configparser.RawConfigParser(default_section="", inline_comment_prefixes=("#", ";"))
    try:
        # A sandbox that hides the home directory also makes the file look missing.
        if not os.path.exists(path):
            return {}
        parser.read_string(read_text(path), str(path))
    except (UnreadableText, OSError) as error:
        raise BackupError(str(error)) from None
    except configparser.Error as error:
        line = getattr(error, "lineno", None) or next((line for line, _ in getattr(error, "errors", ())), 0)
        raise BackupError(f"{path}, line {line}: this is no line of a profile") from None
    return {key: value.strip("\"'") for key, value in parser.items(name)} if parser.has_section(name) else {}


def _is_ec2(system: Path) -> bool:
    """Whether this machine is an EC2 instance, and so has a metadata service."""
    signs = {"devices/virtual/dmi/id/sys_vendor": "Amazon", "hypervisor/uuid": "ec2"}
    for name, sign in signs.items():
        try:
            if (system / name).read_text().startswith(sign):
                return True
        except OSError:
            pass
    return False
