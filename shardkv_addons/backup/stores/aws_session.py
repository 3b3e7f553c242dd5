"""Gets the credentials, the region and the endpoint for S3 from botocore, as AWS's own tools do.

obstore itself reads only the environment, and not the profiles in `~/.aws`.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from botocore.credentials import RefreshableCredentials
from botocore.exceptions import BotoCoreError, ClientError, ConfigParseError
from botocore.session import Session
from obstore.auth.boto3 import Boto3CredentialProvider

from shardkv_addons.backup.manifest import BackupError

# obstore may keep credentials for this long. botocore may renew them only five minutes before they expire, so
# the provider's default of 30 minutes would let obstore sign with expired ones.
CREDENTIALS_TTL = timedelta(minutes=1)
CREDENTIALS_ADVICE = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE"


@contextmanager
def aws_session(region: str) -> Iterator[Session]:
    """Yield a session for the option `--region`. botocore's errors in the block become BackupError."""
    try:
        # botocore would take an empty variable for a profile's name, and prefer the second to the first.
        variables = [name for name in ("AWS_PROFILE", "AWS_DEFAULT_PROFILE") if os.environ.get(name)]
        session = Session({"profile": (None, variables, None, None)})
        if region := region or os.environ.get("AWS_REGION", ""):  # botocore reads only AWS_DEFAULT_REGION.
            session.set_config_variable("region", region)
        yield session
    except ConfigParseError as error:
        raise BackupError(f"{error}: save it as UTF-8 without a byte order mark, in AWS's format") from None
    # botocore raises RuntimeError for expired credentials, and ValueError for a value that it cannot parse.
    except (BotoCoreError, ClientError, OSError, RuntimeError, ValueError) as error:
        raise BackupError(f"the AWS settings do not work: {error}") from None


def find_credentials(session: Session) -> Boto3CredentialProvider | None:
    """Return the source of obstore's credentials, or None if requests are not signed. Raises BackupError.

    Call `find_endpoint` first, because the session may ignore the profile's endpoints afterwards.
    """
    if os.environ.get("AWS_SKIP_SIGNATURE"):
        return None
    if os.environ.get("AWS_WEB_IDENTITY_TOKEN_FILE") and not os.environ.get("AWS_ENDPOINT_URL_STS"):
        # AWS_ENDPOINT_URL stands for --endpoint, so it names the S3 server, which must not get the token.
        session.set_config_variable("ignore_configured_endpoint_urls", True)
    if session.get_credentials() is None:
        raise BackupError(f"there are no credentials for S3: {CREDENTIALS_ADVICE}")
    provider = Boto3CredentialProvider(session, ttl=CREDENTIALS_TTL)
    provider()  # This reports an expired login, or a role that cannot be assumed.
    return provider


def is_temporary(provider: Boto3CredentialProvider) -> bool:
    """Whether the keys expire. A credential process may name an expiry without giving a session token."""
    return isinstance(provider.credentials, RefreshableCredentials) or bool(provider.credentials.token)


def find_endpoint(session: Session, given: str) -> str:
    """The endpoint from the option, the environment or the profile. Empty means Amazon. Raises BackupError.

    botocore has this lookup only inside its clients, which reject a host name with an underscore.
    """
    if given and given != os.environ.get("AWS_ENDPOINT_URL"):  # That variable is the option's default.
        return given
    for name in ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"):
        if os.environ.get(name):
            return os.environ[name]
    if session.get_config_variable("ignore_configured_endpoint_urls"):
        return ""
    profile = session.get_scoped_config()
    for_s3: dict[str, str] = {}
    if name := profile.get("services"):
        services = session.full_config["services"].get(name)
        if not services:
            raise BackupError(f"the AWS profile refers to the section [services {name}], which does not exist")
        for_s3 = services.get("s3") or {}
    return for_s3.get("endpoint_url") or profile.get("endpoint_url", "")
