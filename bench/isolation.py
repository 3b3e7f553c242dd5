"""Isolates tests and benchmarks from the settings of the shell that starts them.

They start their own clusters and stores. The caller's variables, or a `./data` of `shardkv up`, would direct
their commands to another cluster, which may be in production.
"""

import atexit
import os
import shutil
import tempfile

IGNORED_PREFIXES = ("SHARDKV_", "AWS_", "CELERY_", "KOMBU_")
# This variable selects the interpreters for a test of the wheel. The product does not read it.
TEST_VARIABLES = {"SHARDKV_PYTHONS"}
# The proxy variables are kept under names with this suffix, so that child processes can restore them too.
DOWNLOADS_SUFFIX = "_FOR_DOWNLOADS"


def ignore_callers_variables() -> None:
    """Remove the settings for shardkv, AWS, Celery and proxies from the environment of this process."""
    for name in os.environ.keys() - TEST_VARIABLES:
        if name.startswith(IGNORED_PREFIXES):
            del os.environ[name]
        elif name.lower().endswith("_proxy"):
            os.environ[name + DOWNLOADS_SUFFIX] = os.environ.pop(name)
    # Without these variables, the profiles in ~/.aws would apply.
    os.environ["AWS_CONFIG_FILE"] = os.devnull
    os.environ["AWS_SHARED_CREDENTIALS_FILE"] = os.devnull
    os.environ["BOTO_CONFIG"] = os.devnull
    # Without credentials, botocore would ask the metadata service of EC2 for the machine's role.
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"


def proxies_for_downloads() -> dict[str, str]:
    """Return the caller's proxy variables, which a package manager may need to reach its registry."""
    return {
        name.removesuffix(DOWNLOADS_SUFFIX): value
        for name, value in os.environ.items()
        if name.endswith(DOWNLOADS_SUFFIX)
    }


def enter_empty_directory() -> None:
    """Work in a new directory until this process exits, so that no command finds a `./data`."""
    directory = tempfile.mkdtemp(prefix="shardkv-bench-")
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    os.chdir(directory)
