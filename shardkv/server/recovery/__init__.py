"""What a group does after `shardkv recover` has made it lose the end of its log.

The rest of the cluster relies on this group's replies staying true for ever. A recovery makes some of them
false, and lets the group forget what it has given away. One rule repairs both:

    A recovered group serves a key, and takes part in its migrations, only once it knows that no other group
    has taken the key.

- `gate.py` enforces the rule. The recovery's own log entry closes the gate (`Membership.is_recovering`).
- `doubts.py` finds the keys that another group may have taken.
- `tail.py` finds the takeovers that perhaps only the recovery has committed.
- `peer_recoveries.py` makes the other groups discard the replies that they got before the recovery.
- `reconciler.py` queries the controllers and the other groups, and opens the gate.

This logs only the ordinary steps of migrations, so it works at every feature level. Where those cannot bring
the groups into agreement, an operator *reassigns* the keys (`shardctrler/recovery/reassignment.py`).

These are the facts that others remember about a group, and what becomes of each in a recovery. Whoever adds
such a fact must add it here.

The target of a migration, about its source:

- "Its journal has this position, and all items that my copy has skipped." The source sends no chunk until the
  target has deleted its copy.
- "It has frozen the shard, so I may serve." The source freezes the shard again. It deletes its copy if a newer
  one exists, and serves only if the target confirms that it has never installed the shard.
- "It has taken the shard back." The source does so again, once the target has confirmed the same.
- "It will have the shard, and pass it on to me." If the source has lost the shard, the keys are reassigned.

The source of a migration, about its target:

- "It serves the shard, so I may delete my copy." If the source has not done that yet, the target copies the
  shard again. If a later owner has the keys, the target skips the migration. Otherwise they are reassigned:
  to the newest copy that is left, or to an empty shard. A lagging replica of the source may still show the
  deleted copy, so the target does not rely on such a replica when it deletes a copy of its own. Nor
  does it rely on a source that may still act on this reply, so it first announces its recovery there.
  Nor does it count a copy that an earlier owner has frozen for a third group, which may release it.
  A skipped migration leaves a copy without data. That is recorded, so that a source which is recovered later
  keeps its own.
- "It has abandoned this attempt, or given up." The target deletes its partial copy once it knows of a complete
  one, and continues with an attempt that the source accepts, and for which it is not frozen yet. It reports
  neither to a source while it may have passed the shard on.

Any group, about another one:

- "It has not installed the shard", or "it has not taken the shard back". The survivor's log may end with such a
  takeover that was never committed, and now is. The group serves nothing, and nobody relies on its copies,
  until the peer has confirmed the takeover. If the peer has a newer copy, the keys are reassigned to that.
  If both groups have such a takeover, the one of the later attempt wins.
- "It has prepared, committed or aborted its part of a transaction." The parts that are left are resolved as
  usual, so no key stays locked. The transaction may be half applied, like any other set of lost writes.
- Its addresses. The group registers its new members with the controllers.

The controllers:

- "This incarnation has registered that join." A registration is idempotent, so the group repeats it. A survivor
  that lacks even the incarnation is a new group, and the old one must be declared lost.
- "It has learned this change, and has these shards." The group learns the changes again. If the controllers
  have lost them too, `rebuild-map` reassigns the keys on which the groups disagree. It waits for every group
  that a survivor knows of. A group that none knows of must be running, because nothing else reveals it.
  If an earlier rebuild has dropped them, later changes may not fit the group's shards, which are reassigned.
- "It has halted these shards for a reassignment." The group halts them again, for another reassignment.
- "It has this feature level." The group raises its level again before it learns a change that needs it.
- "It no longer needs that departed group." The recovered group may wait for that one again, until an operator
  declares it lost.
- Its load and its shards' sizes. The next report replaces them.

A group, about the controllers:

- "This number is that change." Their survivor may end with a change that was never committed, while some groups
  have learned another in its place. So a source sends chunks only to the target, and for the keys, that it has
  learned itself. `rebuild-map` reassigns the keys of the migrations that the groups describe differently.

The archiver:

- "Its log has this entry at this index." A recovery skips terms, so the archiver sees the fork, and begins a
  new series (`backup/history/archive.py`). `put-back` reads the old one.

A clerk:

- "It has acknowledged my write." The write may be lost. Its session entry is lost with it, so a retry is
  applied once.
- Versions and fencing tokens. The recovery skips all that may have been issued (`state/locks.py`).
- The position of a watch. It has the entry's term, so the watch is reset.
- "It serves this shard", or "that group serves it now". These are hints, and each group checks every call.

It may import `raft/`, `server/`, `shardctrler/`, `state/` and `wire/`.
"""
