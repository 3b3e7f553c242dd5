"""Checks in the output of `status` where a cluster's replicas run."""


def is_settled(status, hosts, groups):
    """Whether the groups and the controllers have three running voters each, all of them on these hosts."""
    replicas = [status["controllers"], *status["groups"].values()]
    places = [{address.split(":")[0] for address, reply in each.items() if reply} for each in replicas]
    return (
        len(replicas) == groups + 1
        and all(len(each) == 3 and each <= set(hosts) for each in places)
        and status["serving"] == status["shards"]
        and not (status["planner"]["doing"] or status["problems"])
    )
