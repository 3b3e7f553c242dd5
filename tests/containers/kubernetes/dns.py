"""Stands in for the cluster's DNS: it writes the EndpointSlices of Services into the pods' hosts file."""

import asyncio

from tests.containers.kubernetes.api import POLL_SECONDS


async def publish_names(slices, hosts_file):
    """`slices` is an informer's dictionary. Each Service counts as headless."""
    published = None
    while True:
        text = "".join(f"{address} {name}\n" for address, name in _records(slices))
        if text != published:
            new = hosts_file.with_suffix(".new")
            new.write_text(text)
            new.rename(hosts_file)
            published = text
        await asyncio.sleep(POLL_SECONDS)


def _records(slices):
    yield "127.0.0.1", "localhost"
    for each in slices.values():
        metadata = each["metadata"]
        domain = f"{metadata['labels']['kubernetes.io/service-name']}.{metadata['namespace']}.svc"
        for endpoint in each.get("endpoints") or ():
            if not endpoint["conditions"]["ready"]:
                continue
            (address,) = endpoint["addresses"]
            yield address, domain
            if "hostname" in endpoint:
                yield address, f"{endpoint['hostname']}.{domain}"
