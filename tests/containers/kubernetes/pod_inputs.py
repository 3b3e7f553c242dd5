"""Turns an admitted Pod into a container's command, environment and mounts, as the kubelet does.

It knows only the fields that our manifests use, and fails on any other kind of volume or variable.
"""

import base64
import os
import re
import tempfile
from pathlib import Path

from tests.containers.kubernetes.api import find
from tests.containers.kubernetes.runtime import Launch


class Waiting(Exception):
    """The container cannot start yet. The arguments are the kubelet's reason, and a message."""


class PodInputs:
    def __init__(self, image, image_name, volumes, secrets, config_maps):
        """Only `image_name` can be pulled. The last two arguments are informers' dictionaries."""
        self._image, self._image_name, self._volumes = image, image_name, volumes
        self._secrets, self._config_maps = secrets, config_maps

    def launch_of(self, pod, directory):
        """Prepare the pod's volumes below `directory`. Raises Waiting."""
        (container,) = pod["spec"]["containers"]
        volumes = self.refresh_volumes(pod, directory)
        if container["image"] != self._image_name:
            raise Waiting("ErrImagePull", f"the registry has only {self._image_name}")
        variables = self._variables(pod, container)
        words = [*container.get("command", self._image.entrypoint), *container.get("args", ())]
        mounts = [
            (volumes[mount["name"]], mount["mountPath"], mount.get("readOnly", False))
            for mount in container["volumeMounts"]
            if mount["name"] in volumes
        ]
        if not container.get("securityContext", {}).get("readOnlyRootFilesystem"):
            # All containers share the image's files, so only /tmp of a writable root is writable.
            scratch = Path(tempfile.mkdtemp(dir=directory))
            scratch.chmod(0o1777)
            mounts.insert(0, (scratch, "/tmp", False))
        security = pod["spec"]["securityContext"]
        return Launch(
            hostname=pod["metadata"]["name"],
            command=[_expand(word, variables) for word in words],
            variables=self._image.variables | {"HOSTNAME": pod["metadata"]["name"]} | variables,
            user=security["runAsUser"],
            group=security["runAsGroup"],
            fs_group=security["fsGroup"],
            mounts=mounts,
        )

    def has_lost_a_volume(self, pod):
        claims = [
            each["persistentVolumeClaim"] for each in pod["spec"]["volumes"] if "persistentVolumeClaim" in each
        ]
        namespace = pod["metadata"]["namespace"]
        return any(self._volumes.directory_of(namespace, claim["claimName"]) is None for claim in claims)

    def refresh_volumes(self, pod, directory):
        """Update the files of Secrets, and return each volume's directory by its name. Raises Waiting."""
        if self.has_lost_a_volume(pod):
            raise Waiting("ContainerCreating", "the pod's volume cannot be mounted")
        namespace, found = pod["metadata"]["namespace"], {}
        for volume in pod["spec"]["volumes"]:
            if "projected" in volume:
                continue  # This is the token of the service account, which no container of ours reads.
            if "persistentVolumeClaim" in volume:
                path = self._volumes.directory_of(namespace, volume["persistentVolumeClaim"]["claimName"])
            else:
                path = directory / volume["name"]
                path.mkdir(exist_ok=True)
            # The root of a volume belongs to root and to the fsGroup, which new files inherit.
            os.chown(path, 0, pod["spec"]["securityContext"]["fsGroup"])
            path.chmod(0o2775)
            if "secret" in volume:
                files = self._secret(namespace, volume["secret"]["secretName"])
                _project(files, path, volume["secret"]["defaultMode"])
            else:
                assert volume.keys() & {"emptyDir", "persistentVolumeClaim"}, volume
            found[volume["name"]] = path
        return found

    def _secret(self, namespace, name, is_optional=False):
        secret = find(self._secrets, name, namespace)
        if secret is None and not is_optional:
            raise Waiting("ContainerCreating", f"the Secret {name} does not exist")
        return {key: base64.b64decode(value) for key, value in (secret or {}).get("data", {}).items()}

    def _variables(self, pod, container):
        namespace, variables = pod["metadata"]["namespace"], {}
        for source in container.get("envFrom", ()):
            if "secretRef" in source:
                reference = source["secretRef"]
                values = self._secret(namespace, reference["name"], reference.get("optional", False))
                variables |= {name: value.decode() for name, value in values.items()}
            else:
                config_map = find(self._config_maps, source["configMapRef"]["name"], namespace)
                if config_map is None:
                    raise Waiting("CreateContainerConfigError", f"{source} does not exist")
                variables |= config_map["data"]
        for each in container.get("env", ()):
            if "valueFrom" in each:
                variables[each["name"]] = _field(pod, each["valueFrom"]["fieldRef"]["fieldPath"])
            else:
                variables[each["name"]] = _expand(each["value"], variables)
        return variables


def _field(pod, path):
    label = re.fullmatch(r"metadata\.labels\['(.+)'\]", path)
    if label:
        return pod["metadata"]["labels"].get(label[1], "")
    return pod["metadata"][path.removeprefix("metadata.")]


def _expand(text, variables):
    """Replace each $(NAME) that is defined."""
    return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)


def _project(files, directory, mode):
    """Write the files of a Secret. Each is a link through `..data`, so one rename replaces all of them."""
    current = directory / "..data"
    if current.exists() and files == {file.name: file.read_bytes() for file in current.iterdir()}:
        return
    version = Path(tempfile.mkdtemp(prefix="..", dir=directory))
    version.chmod(0o2755)
    for name, content in files.items():
        (version / name).write_bytes(content)
        (version / name).chmod(mode)
    (directory / "..new").symlink_to(version.name)
    (directory / "..new").rename(current)
    for name in files:
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")
