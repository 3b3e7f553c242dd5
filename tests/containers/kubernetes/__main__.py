"""Starts an empty Kubernetes cluster in which to follow docs/operations/containers.md, and opens a shell in it.

Leaving the shell deletes the cluster. The command needs root.
"""

import argparse
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.containers.kubernetes.cluster import start_cluster
from tests.containers.kubernetes.image import built_image
from tests.containers.kubernetes.kubelet import ZONES
from tests.containers.kubernetes.sandbox import IMAGE_NAME, S3_BUCKET, S3_ENDPOINT
from tests.containers.kubernetes.tools import SetUpError

GREETING = """
The cluster has {machines} machines in three zones, with local disks. Its shells start in {cluster.home},
which has copies of deploy/ and docs/.

  {cluster.shell} [-c COMMAND] opens a shell with kubectl and shardkv. Only pods resolve the cluster's names.
  The image is built and pushed already, as {image}.
  `destroy-volume CLAIM...` lets the disks behind these claims fail for good.
  The S3 store at {endpoint} has s3://{bucket}, and accepts any credentials.
"""


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.containers.kubernetes", description=__doc__)
    parser.add_argument(
        "--no-shell", action="store_true", help="open no shell, and run until Ctrl-C or SIGTERM"
    )
    parser.add_argument("--build-only", action="store_true", help="only install the tools and build the image")
    options = parser.parse_args()
    if options.build_only:
        with built_image() as image:
            print(f"The image is built from {image.base}.")
        return
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        built_image() as image,
        tempfile.TemporaryDirectory(prefix="kubernetes-") as directory,
        start_cluster(image, Path(directory)) as cluster,
    ):
        facts = {"machines": len(ZONES), "image": IMAGE_NAME, "endpoint": S3_ENDPOINT, "bucket": S3_BUCKET}
        print(GREETING.format(cluster=cluster, **facts), flush=True)
        if options.no_shell:
            sys.exit(cluster.sandbox.wait())
        subprocess.run([cluster.shell])


try:
    main()
except SetUpError as error:
    sys.exit(str(error))
except KeyboardInterrupt:
    pass
