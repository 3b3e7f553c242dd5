"""The permissions of the HTTP pages. The layout check demands a row for each, and the call matrix tries it."""

from shardkv.wire.calls import Permission

# The keys are the listener and the path.
PAGES: dict[tuple[str, str], Permission | None] = {
    ("page", "/"): Permission.USER,
    ("page", "/api/cluster"): Permission.USER,
    ("page", "/heat"): Permission.USER,
    ("page", "/api/summary"): Permission.USER,
    ("page", "/api/heat"): Permission.USER,
    ("metrics", "/metrics"): None,
    ("metrics", "/serving"): None,  # Only a node has it, for load balancers.
}
