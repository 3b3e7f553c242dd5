"""Routing around broken links: a replica that cannot connect to a replica of another group calls it through a
third one. The controllers count as a group.

    caller ── node.relay ──▶ a replica of its own group ──────────────────────────────────────────▶ callee
    caller ───────────────────────────────── node.forward ──▶ a replica of the callee's group ──▶ callee

A call takes both hops if neither end can reach the other's group. Either way, a replica is trusted only by its
own group, so a route gives nobody a new permission (`shardkv/access/authorizer.py`).

A node's supervisor has no group, so its heartbeats take only the second kind of route.

No leadership moves. A transfer would interrupt writes, would fight with the planner's choice of leaders, and
could not find a leader at all if each replica lacks a different link.

It may import `raft/` and `wire/`.
"""
