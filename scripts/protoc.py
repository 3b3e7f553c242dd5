"""Runs the protobuf compiler from an installation of its own in `build/`, which the first use creates.

The generated code must load with the lowest protobuf that we support, so the compiler is an old one. Its
package would hold protobuf and gRPC at old versions too, and the tests would not run what we ship. The compiler
itself imports neither, so it is installed without its dependencies.

    python -m scripts.protoc ARGUMENT...
"""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

VERSION = "1.76.0"  # This version of grpcio-tools generates code for protobuf 6.31.1.
BUILD = Path(__file__).resolve().parents[1] / "build"
INSTALLATION = BUILD / f"grpcio-tools-{VERSION}-{sys.implementation.cache_tag}"


def run_protoc(*arguments: str, directory: Path | None = None) -> None:
    """Run the compiler in `directory`. Raises CalledProcessError, after the compiler has printed the reason."""
    if not INSTALLATION.exists():
        _install()
    command = [sys.executable, "-S", "-m", "grpc_tools.protoc", *arguments]
    subprocess.run(command, cwd=directory, env=os.environ | {"PYTHONPATH": str(INSTALLATION)}, check=True)


def _install() -> None:
    """Install the compiler atomically, because several workers of a test run may need it at once."""
    BUILD.mkdir(exist_ok=True)
    with TemporaryDirectory(dir=BUILD) as scratch:
        target = Path(scratch, "packages")
        install = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
        subprocess.run([*install, "--no-deps", "--target", target, f"grpcio-tools=={VERSION}"], check=True)
        try:
            target.rename(INSTALLATION)
        except OSError:
            if not INSTALLATION.exists():
                raise


if __name__ == "__main__":
    run_protoc(*sys.argv[1:])
