"""Checks why a command has failed. Its exit status is not enough, because many failures share each one."""

from subprocess import CompletedProcess


def assert_refused(result, status, reason):
    """`result` comes from `subprocess.run` or from click's `CliRunner`."""
    actual = result.returncode if isinstance(result, CompletedProcess) else result.exit_code
    assert actual == status and reason in result.stderr, f"exit status {actual}: {result.stderr}"
