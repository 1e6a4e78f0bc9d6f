"""Clusters that several tests of the Redis port use."""


def start_without_replica(new_cluster):
    """Starts four members with database 0 in one data group. Returns the Redis port of the member that lacks it."""
    cluster = new_cluster(["--listeners=redis,admin"], proxied=False, size=4)
    cluster.start_all(data_groups=1)
    cluster.spread_slots()
    # Otherwise the group could still move to that member.
    cluster.admin("group", "throttle", "--pause")
    cluster.admin("group", "list", "--wait")
    [voters] = [group["voters"] for group in cluster.placement()["groups"] if group["group"] != 0]
    [member] = [member for member in cluster.members if f"m{member}" not in voters]
    return cluster.ports[member]["redis"]
