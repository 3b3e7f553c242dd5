"""A small client of the Kubernetes API, with informers: local copies of all objects of a kind."""

import json

import aiohttp

POLL_SECONDS = 0.1  # How often the stand-ins compare their state with the informers' copies.
WATCH_SECONDS = 30 * 24 * 3600  # Longer than any sandbox lives, so no watch needs to be resumed.


class Api:
    def __init__(self, session):
        self._session = session

    async def is_ready(self):
        try:
            async with self._session.get("/readyz") as reply:
                return reply.ok
        except aiohttp.ClientConnectionError:
            return False

    async def get(self, path):
        """Return the object, or None."""
        return await self._request("GET", path)

    async def create(self, path, body):
        return await self._request("POST", path, json=body)

    async def patch(self, path, body):
        headers = {"Content-Type": "application/strategic-merge-patch+json"}
        return await self._request("PATCH", path, data=json.dumps(body), headers=headers)

    async def delete(self, path, uid):
        """Delete the object at once, but not a later one of the same name."""
        await self._request("DELETE", path, json={"gracePeriodSeconds": 0, "preconditions": {"uid": uid}})

    async def _request(self, method, path, **options):
        async with self._session.request(method, path, **options) as reply:
            body = await reply.json()
        if reply.status in (404, 409):  # The object is gone, exists already, or has been replaced.
            return None
        assert reply.ok, f"{method} {path}: {body}"
        return body

    async def inform(self, path, objects):
        """Keep the dictionary `objects` equal to the collection at `path`. Its keys are the objects' UIDs."""
        query = {"watch": "true", "resourceVersion": "0", "timeoutSeconds": WATCH_SECONDS}
        async with self._session.get(path, params=query) as reply:
            reply.raise_for_status()
            async for line in reply.content:
                event = json.loads(line)
                assert event["type"] != "ERROR", event
                uid = event["object"]["metadata"]["uid"]
                if event["type"] == "DELETED":
                    objects.pop(uid, None)
                else:
                    objects[uid] = event["object"]
        raise ConnectionError(f"the API server has ended the watch of {path}")


def find(objects, name, namespace=None):
    """Return the object of this name from an informer's dictionary, or None."""
    for each in objects.values():
        if (each["metadata"]["name"], each["metadata"].get("namespace")) == (name, namespace):
            return each
    return None


def path_of(kind, body):
    """The path of an object of the core API, whose `kind` is a plural such as "pods"."""
    metadata = body["metadata"]
    scope = f"namespaces/{metadata['namespace']}/" if "namespace" in metadata else ""
    return f"/api/v1/{scope}{kind}/{metadata['name']}"
