"""Reports who is being throttled by a quota. Processes include that only in the statuses that admins get."""

from shardkv.wire.status import Throttling, reachable
from shardkv_ops.observe.collecting.overview import Overview


def throttled_users(overview: Overview) -> list[Throttling]:
    """For each pair of a user and a quota, the latest rejection at any process that has replied."""
    reported = [
        entry
        for replicas in (overview.controllers, *overview.groups.values())
        for status in reachable(replicas).values()
        for entry in status.throttled
    ]
    latest: dict[tuple[str, str, str], Throttling] = {}
    for entry in sorted(reported, key=lambda entry: entry.age_seconds):
        latest.setdefault((entry.user, entry.quota, entry.escaped_prefix), entry)
    return [latest[key] for key in sorted(latest)]


def describe_throttling(entry: Throttling) -> str:
    who = f"user {entry.user}" if entry.user else "a client without a login"
    quotas = {
        "prefix": f"the quota of prefix {entry.escaped_prefix}",
        "connections": "its quota of connections",
    }
    quota = quotas.get(entry.quota, "its quota")
    return f"{who} is throttled by {quota} (last rejected {entry.age_seconds} s ago)"
