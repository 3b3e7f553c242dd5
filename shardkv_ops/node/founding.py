"""Founding a cluster, as in `cockroach init`, and starting new controllers after all of theirs were lost.

Both are a two-phase commit without a coordinator's log. Every node first stores the founding, and only then
does any start its controller. The nodes store it in the order of their addresses, and the first founding that a
node gets stays. So concurrent or repeated commands all finish the same founding.
"""

import asyncio
from collections.abc import Callable, Sequence
from random import Random

from google.protobuf.message import DecodeError

from shardkv.shardctrler import nodes_pb2 as pb
from shardkv.shardctrler.access.accounts import is_reserved_name
from shardkv.shardctrler.nodes.constants import CONTROLLERS
from shardkv.shardctrler.nodes.state import RUNNING, changed, founding_accounts
from shardkv.shardctrler.rejections import AdminRejection
from shardkv.wire.calls import Code, Unreachable, parse_reply
from shardkv.wire.rpc.candidates import Candidate, by_family
from shardkv.wire.rpc.interface import Dialer
from shardkv.wire.util.text import plural
from shardkv_ops.planning.options import REPLACE_AFTER_SECONDS, REPLICAS, SKIPPED_NUMBERS
from shardkv_ops.planning.placement import Site, Targets, make_sites

CALL_SECONDS = 10.0


class CannotFound(Exception):
    """The founding was rejected or is unfinished. The text says why, and what to do."""


class NodeUnreachable(CannotFound):
    """A node did not reply. Repeating the command may succeed."""


async def found_cluster(
    dialer: Dialer,
    addresses: Sequence[str],
    cluster: str,
    rng: Random,
    admin: str = "",
    make_verifier: Callable[[], bytes] = bytes,
    replace_after: float = REPLACE_AFTER_SECONDS,
    controllers: int = REPLICAS,
    on_exposed: Callable[[], None] = lambda: None,
) -> tuple[pb.Founding, bool]:
    """Found a cluster on these nodes and on all of their --join addresses, or finish an earlier founding.

    `make_verifier` returns the verifier of the token of `admin`. It is called only for a new founding, before
    any node stores that. So is `on_exposed`, if other machines can reach a node; it may raise an error.
    Returns the founding, and whether it is this call's. Raises CannotFound.
    """
    infos, missing = await _query(dialer, addresses)
    joined = {address for info in infos.values() for address in info.join} - set(addresses)
    joined_infos, joined_missing = await _query(dialer, sorted(joined))
    infos = _distinct(infos | joined_infos)
    missing = missing or joined_missing

    earlier = _common_founding(infos)
    if earlier is not None:
        _check_founded_here(earlier, infos)
        if _has_waiting_founder(earlier, infos):
            replied = {info.heartbeat.node.id for info in infos.values()}
            if missing and any(node.id not in replied for node in earlier.nodes):
                raise missing  # No founder may start before all of them have stored the founding.
            await _commit(dialer, infos, earlier)
        return earlier, False

    needed = max(REPLICAS, controllers)
    if len(infos) < needed:
        if missing:
            raise missing
        raise CannotFound(
            f"a cluster needs at least {needed} nodes, but there {'is' if len(infos) == 1 else 'are'} only "
            f"{len(infos)}: name all of them in --join. On one machine, use `shardkv up`"
        )
    settings = pb.Settings(
        replace_after_ms=int(1000 * replace_after), controllers=controllers, next_gid=1, next_replica=1
    )
    founding = pb.Founding(id=rng.getrandbits(64) or 1, cluster=cluster, settings=settings, admin=admin)
    try:
        founding_accounts(founding)  # This only checks the admin's name.
    except AdminRejection as rejected:
        raise CannotFound(str(rejected)) from None
    if is_reserved_name(admin):
        raise CannotFound(f"the cluster itself uses the name {admin!r}: choose another one for the admin")
    _place_controllers(founding, infos, controllers)
    if any(info.is_exposed for info in infos.values()):
        on_exposed()
    founding.verifier = make_verifier()
    stored = await _commit(dialer, infos, founding)
    return stored, stored == founding


def _check_founded_here(founding: pb.Founding, infos: dict[str, pb.NodeInfo]) -> None:
    """Raise CannotFound if an earlier founding is not for these nodes."""
    members = [address for address, info in infos.items() if info.founding.id]
    is_running = any(info.has_controllers for info in infos.values())
    for address, info in infos.items():
        node = info.heartbeat.node
        is_founder = any(each.id == node.id for each in founding.nodes)
        # A founder whose disk was replaced joins the running cluster by itself, as a new node.
        replaces_founder = is_running and any(each.address == node.address for each in founding.nodes)
        if not info.founding.id and not is_founder and not replaces_founder:
            raise CannotFound(
                f"{members[0]} already belongs to a cluster, and {address} does not. A new node joins a "
                "running cluster by itself. If the controllers' disks are lost, run `shardkv init --recover`. "
                f"If the disk of {address} is not mounted, mount it. A separate cluster needs other nodes, or "
                "another --data on these"
            )


def _has_waiting_founder(founding: pb.Founding, infos: dict[str, pb.NodeInfo]) -> bool:
    """Whether `shardkv init` was interrupted before it had started all nodes of this founding."""
    if founding.generation:
        return False  # It is the record of a recovery, which only `recover_cluster` may finish.
    founders = {node.id for node in founding.nodes}
    return any(not info.is_started and info.heartbeat.node.id in founders for info in infos.values())


async def recover_cluster(dialer: Dialer, addresses: Sequence[str]) -> tuple[pb.Founding, bool]:
    """Start empty controllers on the surviving nodes at these addresses, or finish an earlier attempt.

    Returns the founding, and whether it is this call's. `rebuild-map` must follow. Raises CannotFound.
    """
    replies, _ = await _query(dialer, addresses)
    infos = _distinct(replies)
    last = _common_founding(infos)
    if last is None:
        raise CannotFound(
            "none of these nodes belongs to a cluster, so there is nothing to recover: check that their disks "
            "are mounted"
        )
    # A generation above 0 shows that a recovery has begun before. It may be unfinished, or still in force.
    current = {address: info for address, info in infos.items() if info.founding.generation == last.generation}
    survivors = [address for address, info in current.items() if info.has_controllers or _has_controller(info)]
    planned = {each.node for each in last.controllers}
    is_unfinished = any(info.heartbeat.node.id in planned and not info.is_started for info in infos.values())
    if last.generation and is_unfinished:
        return await _commit(dialer, infos, last), False
    is_running = any(info.has_controllers for info in current.values())
    if last.generation and is_running and any(_has_controller(info) for info in current.values()):
        return last, False
    if survivors:
        raise CannotFound(
            f"{survivors[0]} still has or reaches a controller, so not all of their disks are lost. If the "
            "controllers have lost their majority, `shardkv status` prints the `shardkv recover` command"
        )
    # The newest settings have the highest counter. Unreachable nodes may have seen still higher numbers.
    known = [info.heartbeat.settings for info in infos.values()] + [last.settings]
    settings = max(known, key=lambda each: each.next_replica)
    settings = changed(settings, next_replica=settings.next_replica + SKIPPED_NUMBERS)
    founding = pb.Founding(id=last.id, generation=last.generation + 1, cluster=last.cluster, settings=settings)
    _place_controllers(founding, infos, min(settings.controllers, len(infos)))
    stored = await _commit(dialer, infos, founding)
    return stored, stored == founding


async def reaches_controllers(dialer: Dialer, addresses: Sequence[str]) -> bool:
    """Whether the controllers have replied to one of these nodes. Raises CannotFound.

    Until then, `recover_cluster` cannot tell new controllers from ones that have lost their majority.
    """
    infos, _ = await _query(dialer, addresses)
    return any(info.has_controllers for info in infos.values())


def _has_controller(info: pb.NodeInfo) -> bool:
    intact = [local.assignment for local in info.heartbeat.replicas if not local.is_missing]
    return any(each.gid == CONTROLLERS and each.state in RUNNING for each in intact)


def _distinct(infos: dict[str, pb.NodeInfo]) -> dict[str, pb.NodeInfo]:
    """One entry for each node, which may have several names, in the order of the nodes' own addresses."""
    by_id = {info.heartbeat.node.id: (address, info) for address, info in infos.items()}
    return dict(sorted(by_id.values(), key=lambda item: item[1].heartbeat.node.address))


def _common_founding(infos: dict[str, pb.NodeInfo]) -> pb.Founding | None:
    """The newest and most complete record of the nodes' founding, if any. Raises CannotFound if they differ."""
    members = {info.founding.id: address for address, info in infos.items() if info.founding.id}
    if len(members) > 1:
        raise CannotFound(
            f"{' and '.join(members.values())} belong to different clusters: name only the nodes of one in "
            "--controllers and --join, and check that each has the right disk at --data"
        )
    foundings = [info.founding for info in infos.values() if info.founding.id]
    return max(foundings, key=lambda each: (each.generation, len(each.nodes)), default=None)


def _place_controllers(founding: pb.Founding, infos: dict[str, pb.NodeInfo], count: int) -> None:
    heartbeats = {info.heartbeat.node.id: info.heartbeat for info in infos.values()}
    founding.nodes.extend(heartbeat.node for heartbeat in heartbeats.values())
    used = [local.assignment.address for heartbeat in heartbeats.values() for local in heartbeat.replicas]
    targets = Targets(make_sites(founding.nodes, heartbeats, used).values())
    voters = max(count, REPLICAS)  # A recovery may begin with fewer, and the planner adds the others.
    chosen: list[Site] = []
    for _ in range(count):
        site = targets.best(chosen, voters, size=0)
        if site is None:
            raise CannotFound(
                f"cannot place {plural(count, 'controller')}: {targets.explain(chosen, voters, 0)}"
            )
        chosen.append(site)
        number = founding.settings.next_replica
        founding.settings.next_replica += 1
        founding.controllers.add(replica=number, node=site.node.id, address=site.take_address(number))
    for controller in founding.controllers:
        controller.first_members.update({each.replica: each.address for each in founding.controllers})


async def _commit(dialer: Dialer, infos: dict[str, pb.NodeInfo], founding: pb.Founding) -> pb.Founding:
    """Store a founding on all nodes, and then start it. Returns the founding that has won."""
    for position, address in enumerate(infos):
        stored = (await _call(dialer, address, pb.FoundRequest(founding=founding))).founding
        if position == 0 and stored.nodes:
            founding = stored  # Another command may have come first.
        elif (stored.id, stored.generation) != (founding.id, founding.generation):
            raise CannotFound(
                f"{address} belongs to another cluster: leave it out of --controllers and --join, or give it "
                "another --data"
            )
    await asyncio.gather(*(_call(dialer, at, pb.FoundRequest(founding=founding, start=True)) for at in infos))
    return founding


async def _query(dialer: Dialer, addresses: Sequence[str]) -> tuple[dict[str, pb.NodeInfo], CannotFound | None]:
    """Query every machine of these addresses. A name for several machines needs a reply from only one.

    Such a name is replaced by its candidates, so that each later call reaches the same machine. Also returns
    the failure of a machine that was left out.
    """
    replies = await asyncio.gather(*(_call(dialer, address, pb.FoundRequest()) for address in addresses))
    infos: dict[str, pb.NodeInfo] = {}
    missing = None
    for address, info in zip(addresses, replies, strict=True):
        candidates = dialer.candidates(address)
        if not candidates:
            infos[address] = info
            continue
        found, failures = await _query_candidates(dialer, candidates)
        if not found:
            raise next(iter(failures.values()))
        infos.update(found.items())
        # The nodes may not listen in one of the address families at all.
        used = [each for family in by_family(candidates) if found.keys() & family for each in family]
        missing = missing or next((failures[each] for each in used if each in failures), None)
    return infos, missing


async def _query_candidates(
    dialer: Dialer, candidates: Sequence[Candidate]
) -> tuple[dict[Candidate, pb.NodeInfo], dict[Candidate, CannotFound]]:
    found: dict[Candidate, pb.NodeInfo] = {}
    failures: dict[Candidate, CannotFound] = {}

    async def query(candidate: Candidate) -> None:
        try:
            found[candidate] = await _call(dialer, candidate, pb.FoundRequest())
        except CannotFound as error:
            failures[candidate] = error

    await asyncio.gather(*map(query, candidates))
    return found, failures


async def _call(dialer: Dialer, address: str, request: pb.FoundRequest) -> pb.NodeInfo:
    try:
        code, body = parse_reply(
            await dialer.call(address, "node.found", request.SerializeToString(), CALL_SECONDS)
        )
        if code is Code.OK:
            return pb.NodeInfo.FromString(body)
    except Unreachable as error:
        raise NodeUnreachable(f"every node must reply, but {error}") from error
    except (ValueError, DecodeError) as error:
        raise CannotFound(f"{address} is not a node of shardkv: {error}") from None
    raise CannotFound(f"{address} rejects the request: {body.decode(errors='replace') or code.name}")
