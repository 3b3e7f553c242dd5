"""The first process of the sandbox: `python -m tests.containers.kubernetes.sandbox DIRECTORY IMAGE_AS_JSON`.

It needs new network, mount and PID namespaces, which `cluster.py` creates. It prints a line once the cluster is
usable, and exits when its input closes. The kernel then ends all processes, mounts and networks in the sandbox.
"""

import asyncio
import json
import os
import subprocess
import sys
import threading
from pathlib import Path

import aiohttp

from shardkv import __version__
from tests.containers.kubernetes.api import POLL_SECONDS, Api
from tests.containers.kubernetes.control_plane import API_SERVER, ControlPlane
from tests.containers.kubernetes.dns import publish_names
from tests.containers.kubernetes.image import Image
from tests.containers.kubernetes.kubelet import Kubelet
from tests.containers.kubernetes.kubelet_server import KubeletServer
from tests.containers.kubernetes.pod_inputs import PodInputs
from tests.containers.kubernetes.runtime import GATEWAY, Runtime
from tests.containers.kubernetes.volumes import Volumes

IMAGE_NAME = f"registry.test/shardkv:{__version__}"  # Pods get the built image only under this name.
S3_PORT = 9000
S3_ENDPOINT = f"http://{GATEWAY}:{S3_PORT}"
S3_BUCKET = "bucket"
START_SECONDS = 300


async def run(directory, image):
    runtime, control_plane = Runtime(image, directory), ControlPlane(directory)
    runtime.set_up()
    control_plane.start_api_server()
    session = aiohttp.ClientSession(
        API_SERVER,
        headers={"Authorization": f"Bearer {control_plane.token}"},
        connector=aiohttp.TCPConnector(ssl=False),
        timeout=aiohttp.ClientTimeout(),  # Watches have no end.
        read_bufsize=1 << 20,  # A watch event is one line.
    )
    api = Api(session)
    pods, claims, secrets, config_maps, slices = {}, {}, {}, {}, {}
    volumes = Volumes(api, directory / "volumes", claims)
    inputs = PodInputs(image, IMAGE_NAME, volumes, secrets, config_maps)
    kubelet = Kubelet(api, runtime, inputs, directory / "pods", pods)

    async with session, asyncio.TaskGroup() as tasks, asyncio.timeout(START_SECONDS):
        tasks.create_task(control_plane.supervise())
        await start_object_store(directory)
        while not await api.is_ready():
            await asyncio.sleep(5 * POLL_SECONDS)
        control_plane.start_controllers()
        tasks.create_task(api.inform("/api/v1/pods", pods))
        tasks.create_task(api.inform("/api/v1/persistentvolumeclaims", claims))
        tasks.create_task(api.inform("/api/v1/secrets", secrets))
        tasks.create_task(api.inform("/api/v1/configmaps", config_maps))
        tasks.create_task(api.inform("/apis/discovery.k8s.io/v1/endpointslices", slices))
        tasks.create_task(publish_names(slices, runtime.hosts_file))
        tasks.create_task(volumes.run())
        tasks.create_task(kubelet.run())
        await KubeletServer(kubelet).start(control_plane.certificate, control_plane.key)
        await kubelet.register_machines()
        # The API server admits no pod before the controller manager has created this account.
        while await api.get("/api/v1/namespaces/default/serviceaccounts/default") is None:
            await asyncio.sleep(5 * POLL_SECONDS)
        print("ready", flush=True)


async def start_object_store(directory):
    """Start moto, which serves the API of S3, and create a bucket."""
    command = [sys.executable, "-m", "moto.server", "--host", GATEWAY, "--port", str(S3_PORT)]
    with (directory / "moto.log").open("w") as log:
        await asyncio.create_subprocess_exec(*command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        while True:
            try:
                async with session.put(f"{S3_ENDPOINT}/{S3_BUCKET}"):
                    return
            except aiohttp.ClientConnectionError:
                await asyncio.sleep(5 * POLL_SECONDS)


def exit_when_input_closes():
    while os.read(0, 1):
        pass
    os._exit(0)


if __name__ == "__main__":
    os.umask(0o022)
    threading.Thread(target=exit_when_input_closes, daemon=True).start()
    asyncio.run(run(Path(sys.argv[1]), Image(**json.loads(sys.argv[2]))))
