"""Stands in for the kubelets of all machines: it runs the scheduled pods, and reports their status.

It runs the pods' own probes and preStop hooks, with their own periods, thresholds and grace periods. It differs
from a real kubelet in its delays: Secrets are refreshed and containers restarted within a second or two.
"""

import asyncio
import signal
import time
from contextlib import suppress
from datetime import UTC, datetime

from tests.containers.kubernetes.api import POLL_SECONDS, path_of
from tests.containers.kubernetes.pod_inputs import Waiting
from tests.containers.kubernetes.runtime import GATEWAY
from tests.helpers.waiting import eventually

PORT = 10250
ZONES = {"machine-1": "a", "machine-2": "b", "machine-3": "c", "machine-4": "a", "machine-5": "b"}
RETRY_SECONDS = 2  # The pause before a container is started again.


class Kubelet:
    def __init__(self, api, runtime, inputs, directory, pods):
        """`pods` is an informer's dictionary."""
        self._api, self._runtime, self._inputs = api, runtime, inputs
        self._directory, self._pods = directory, pods
        self._workers = {}  # The worker of each pod that has ever been bound, by the pod's UID.

    def worker_of(self, namespace, name):
        """Return the worker of the newest pod of this name, or None."""
        matching = [each for each in self._workers.values() if each.full_name == (namespace, name)]
        return matching[-1] if matching else None

    async def register_machines(self):
        resources = {"cpu": "8", "memory": "16Gi", "pods": "110"}
        status = {
            "capacity": resources,
            "allocatable": resources,
            "conditions": [{"type": "Ready", "status": "True"}],
            "addresses": [{"type": "InternalIP", "address": GATEWAY}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": PORT}},
        }
        for name, zone in ZONES.items():
            labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
            await self._api.create(
                "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status}
            )

    async def run(self):
        async with asyncio.TaskGroup() as tasks:
            while True:
                for uid, pod in self._pods.items():
                    if uid not in self._workers and pod["spec"].get("nodeName"):
                        directory = self._directory / f"{len(self._workers):02}-{pod['metadata']['name']}"
                        worker = PodWorker(self._api, self._runtime, self._inputs, directory, self._pods, pod)
                        self._workers[uid] = worker
                        tasks.create_task(worker.run())
                await asyncio.sleep(POLL_SECONDS)


class PodWorker:
    """Runs the only container of one pod, until the pod is deleted."""

    def __init__(self, api, runtime, inputs, directory, pods, pod):
        self._api, self._runtime, self._inputs = api, runtime, inputs
        self._directory, self._pods, self._pod = directory, pods, pod
        (self._spec,) = pod["spec"]["containers"]
        self._uid = pod["metadata"]["uid"]
        self.full_name = (pod["metadata"]["namespace"], pod["metadata"]["name"])
        self.container = None  # The running container.
        self.logs = []  # The log file of each container that has been started.
        self._network = None
        self._warnings = set()
        self._state = {}  # The container's state, as the API shows it.

    def _is_deleted(self):
        return self._uid not in self._pods or "deletionTimestamp" in self._pods[self._uid]["metadata"]

    def _grace_seconds(self):
        if self._uid not in self._pods:
            return 0  # The deletion was forced.
        default = self._pod["spec"]["terminationGracePeriodSeconds"]
        return self._pods[self._uid]["metadata"].get("deletionGracePeriodSeconds", default)

    async def run(self):
        self._directory.mkdir(parents=True)
        self._network = self._runtime.add_network()
        while not self._is_deleted():
            try:
                launch = self._inputs.launch_of(self._pod, self._directory)
            except Waiting as waiting:
                reason, message = waiting.args
                self._state = {"waiting": {"reason": reason, "message": message}}
                await self._report(is_ready=False)
            else:
                status = await self._run_container(launch)
                if status == 0 and self._pod["spec"]["restartPolicy"] == "OnFailure":
                    await self._report(is_ready=False, phase="Succeeded")
                    await eventually(self._is_deleted, seconds=None, poll_seconds=POLL_SECONDS)
            with suppress(TimeoutError):
                await eventually(self._is_deleted, RETRY_SECONDS, poll_seconds=POLL_SECONDS)
        self._runtime.remove_network(self._network)
        await self._api.delete(path_of("pods", self._pod), self._uid)

    async def _run_container(self, launch):
        """Run the container until it ends, and return its exit status."""
        self.logs.append(self._directory / f"{len(self.logs)}.log")
        self.container = await self._runtime.start(launch, self._network, self.logs[-1])
        self._state = {"running": {"startedAt": _now()}}
        await self._report(is_ready=False)
        async with asyncio.TaskGroup() as tasks:
            duties = [self._probe(), self._follow_volumes(), self._stop_when_deleted()]
            running = [tasks.create_task(duty) for duty in duties]
            status = await self.container.process.wait()
            for task in running:
                task.cancel()
        self.container = None
        with self.logs[-1].open("a") as log:
            print(f"kubelet: the container exited with {status}", file=log)
        self._state = {"terminated": {"exitCode": status, "reason": "Error" if status else "Completed"}}
        await self._report(is_ready=False)
        return status

    async def _follow_volumes(self):
        while not self._inputs.has_lost_a_volume(self._pod):
            with suppress(Waiting):  # A pod keeps the files of a deleted Secret.
                self._inputs.refresh_volumes(self._pod, self._directory)
            await asyncio.sleep(5 * POLL_SECONDS)
        self.container.send_signal(signal.SIGKILL)

    async def _stop_when_deleted(self):
        await eventually(self._is_deleted, seconds=None, poll_seconds=POLL_SECONDS)
        await self._stop()

    async def _stop(self):
        deadline = time.monotonic() + self._grace_seconds()
        hook = self._spec.get("lifecycle", {}).get("preStop")
        if hook:
            await self.container.run(hook["exec"]["command"], deadline - time.monotonic())
        self.container.send_signal(signal.SIGTERM)
        await asyncio.sleep(deadline - time.monotonic())
        self.container.send_signal(signal.SIGKILL)

    async def _probe(self):
        if await self._await_verdict("startupProbe", {True, False}):
            async with asyncio.TaskGroup() as tasks:
                readiness = tasks.create_task(self._probe_readiness())
                await self._await_verdict("livenessProbe", {False})
                readiness.cancel()
        await self._stop()

    async def _probe_readiness(self):
        is_ready = False
        while True:
            is_ready = await self._await_verdict("readinessProbe", {not is_ready})
            await self._report(is_ready)

    async def _await_verdict(self, kind, wanted):
        """Repeat a probe until its verdict is in `wanted`, and return that. A missing probe always succeeds."""
        probe, failures = self._spec.get(kind), 0
        if probe is None:
            if True not in wanted:
                await asyncio.Event().wait()
            return True
        while True:
            next_start = time.monotonic() + probe["periodSeconds"]
            has_succeeded, output = await self.container.run(_command_of(probe), probe["timeoutSeconds"])
            if not has_succeeded:
                await self._record_warning(f"{kind.removesuffix('Probe').title()} probe failed: {output}")
            failures = 0 if has_succeeded else failures + 1
            is_verdict = has_succeeded or failures >= probe["failureThreshold"]
            if is_verdict and has_succeeded in wanted:
                return has_succeeded
            await asyncio.sleep(next_start - time.monotonic())

    async def _record_warning(self, message):
        """Create an event for `kubectl describe pod`, once for each message."""
        if message in self._warnings:
            return
        self._warnings.add(message)
        namespace, name = self.full_name
        event = {
            "metadata": {"generateName": f"{name}."},
            "involvedObject": {"kind": "Pod", "namespace": namespace, "name": name, "uid": self._uid},
            "type": "Warning",
            "reason": "Unhealthy",
            "message": message,
            "firstTimestamp": _now(),
        }
        await self._api.create(f"/api/v1/namespaces/{namespace}/events", event)

    async def _report(self, is_ready, phase=None):
        container = {
            "name": self._spec["name"],
            "image": self._spec["image"],
            "imageID": "",
            "ready": is_ready,
            "restartCount": max(0, len(self.logs) - 1),
            "state": self._state,
        }
        condition = {"status": str(is_ready), "lastTransitionTime": _now()}
        status = {
            "phase": phase or ("Running" if self.logs else "Pending"),
            "podIP": self._network.address,
            "conditions": [{"type": kind, **condition} for kind in ("Ready", "ContainersReady")],
            "containerStatuses": [container],
        }
        if self._uid in self._pods:
            await self._api.patch(path_of("pods", self._pod) + "/status", {"status": status})


def _command_of(probe):
    if "grpc" in probe:
        # A real kubelet makes this call of the gRPC health protocol itself.
        return ["shardkv", "health", f"127.0.0.1:{probe['grpc']['port']}"]
    return probe["exec"]["command"]


def _now():
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
