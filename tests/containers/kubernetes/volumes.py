"""Stands in for a storage driver with local disks: it provisions, enlarges, deletes and destroys volumes.

A volume is a tmpfs of the claimed size, which only pods on one machine can mount. The real controller manager
binds it to its claim, and releases it.
"""

import asyncio

from tests.containers.kubernetes.api import POLL_SECONDS, find, path_of
from tests.containers.kubernetes.runtime import mount, unmount

PROVISIONER = "sandbox.test/local"
DESTROYED = "sandbox.test/destroyed"  # `destroy-volume` puts this annotation on a claim.
STORAGE_CLASS = {
    "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": PROVISIONER,
    "volumeBindingMode": "WaitForFirstConsumer",
    "allowVolumeExpansion": True,
}


class Volumes:
    def __init__(self, api, directory, claims):
        """`claims` is an informer's dictionary."""
        self._api, self._directory, self._claims = api, directory, claims
        self._sizes = {}  # The size of each volume, by the UID of its claim.

    def directory_of(self, namespace, claim_name):
        """Return the directory of a claim's volume, or None if it cannot be mounted."""
        claim = find(self._claims, claim_name, namespace)
        if claim is None or claim["metadata"]["uid"] not in self._sizes:
            return None
        if DESTROYED in claim["metadata"].get("annotations", {}):
            return None
        return self._directory / claim["metadata"]["uid"]

    async def run(self):
        await self._api.create("/apis/storage.k8s.io/v1/storageclasses", STORAGE_CLASS)
        while True:
            for uid, claim in list(self._claims.items()):
                machine = claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/selected-node")
                size = claim["spec"]["resources"]["requests"]["storage"]
                if uid not in self._sizes and machine:
                    await self._provision(claim, machine, size)
                elif uid in self._sizes and self._sizes[uid] != size:
                    await self._enlarge(claim, size)
            for uid in self._sizes.keys() - self._claims.keys():
                await self._delete(uid)
            await asyncio.sleep(POLL_SECONDS)

    async def _provision(self, claim, machine, size):
        uid = claim["metadata"]["uid"]
        directory = self._directory / uid
        directory.mkdir(parents=True)
        mount("-t", "tmpfs", "-o", f"mode=755,{_size_option(size)}", uid, directory)
        (directory / "lost+found").mkdir(0o700)
        self._sizes[uid] = size
        on_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
        spec = {
            "capacity": {"storage": size},
            "accessModes": claim["spec"]["accessModes"],
            "storageClassName": claim["spec"]["storageClassName"],
            "claimRef": {field: claim["metadata"][field] for field in ("namespace", "name", "uid")},
            "local": {"path": str(directory)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}},
        }
        await self._api.create("/api/v1/persistentvolumes", {"metadata": {"name": f"pvc-{uid}"}, "spec": spec})

    async def _enlarge(self, claim, size):
        uid = claim["metadata"]["uid"]
        mount("-o", f"remount,{_size_option(size)}", self._directory / uid)
        self._sizes[uid] = size
        capacity = {"capacity": {"storage": size}}
        await self._api.patch(f"/api/v1/persistentvolumes/pvc-{uid}", {"spec": capacity})
        await self._api.patch(path_of("persistentvolumeclaims", claim) + "/status", {"status": capacity})

    async def _delete(self, uid):
        del self._sizes[uid]
        unmount(self._directory / uid)
        path = f"/api/v1/persistentvolumes/pvc-{uid}"
        volume = await self._api.get(path)
        if volume is not None:
            await self._api.delete(path, volume["metadata"]["uid"])


def _size_option(quantity):
    """The option of tmpfs for a quantity such as 20Gi."""
    return f"size={quantity.removesuffix('i')}"
