"""Finds the Kubernetes pod in which a node runs, and words `kubectl` commands for it.

A node reports its pod if it has the variables POD and NAMESPACE. But most advice is about nodes that do not
reply, so the address counts too: Kubernetes names the pods of a StatefulSet POD.SERVICE.NAMESPACE.svc. The
manifests of all releases have both. The names of the claims and of the archiver are those of
deploy/kubernetes-nodes.
"""

import re
import shlex
from collections.abc import Iterable
from dataclasses import dataclass

from shardkv.wire.status import NodeReport

POD_VARIABLE, NAMESPACE_VARIABLE = "POD", "NAMESPACE"
POD_ADDRESS = re.compile(
    r"(?P<pod>[a-z0-9][a-z0-9-]*-\d+)\.[a-z0-9-]+\.(?P<namespace>[a-z0-9-]+)\.svc(\.cluster\.local)?\.?:\d+"
)


@dataclass(frozen=True, slots=True)
class Pod:
    """Each method returns a shell command."""

    name: str
    namespace: str

    def exec(self, command: str) -> str:
        """`command` is a single command, and is already quoted."""
        return f"{self._kubectl('exec', self.name)} -- {command}"

    def describe(self) -> str:
        return self._kubectl("describe", f"pod/{self.name}")

    def logs(self) -> str:
        return self._kubectl("logs", self.name)

    def archiver_logs(self) -> str:
        return self._kubectl("logs", "shardkv-archiver-0")

    def restart(self) -> str:
        return self._kubectl("delete", f"pod/{self.name}")

    def replace_volume(self) -> str:
        """The StatefulSet then creates both again. A dead machine never confirms, so this does not wait."""
        return self._kubectl("delete", f"pvc/data-{self.name}", f"pod/{self.name}", "--wait=false")

    def _kubectl(self, verb: str, *arguments: str) -> str:
        return shlex.join(["kubectl", verb, "-n", self.namespace, *arguments])


def pod_of(address: str, report: NodeReport | None = None) -> Pod | None:
    """The pod of the node or replica at this address. `report` is that of its node, if it has replied."""
    if report and report.pod and report.namespace:
        return Pod(report.pod, report.namespace)
    match = POD_ADDRESS.fullmatch(address)
    return Pod(match["pod"], match["namespace"]) if match else None


def any_pod(addresses: Iterable[str]) -> Pod | None:
    return next(filter(None, map(pod_of, addresses)), None)
