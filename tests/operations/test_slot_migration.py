"""Starts three members with three groups, and runs move_slots.go against them."""

import subprocess
import sys

from cluster import Cluster

database, *client = sys.argv[1:]
flags = ["--groups=3", "--cache-memory-databases=0-7", f"--redis-cluster-database={database}"]
with Cluster(flags, proxied=False) as cluster:
    cluster.start_all()
    etcd = cluster.addresses("etcd")[0]
    rebalance = [cluster.binary, "slots", "rebalance", "--endpoints", etcd]

    def has_settled():
        table = subprocess.run(rebalance, check=True, capture_output=True, text=True).stdout
        owners = [line.split()[-1] for line in table.splitlines()[1:]]
        return "no leader" not in table and len(set(owners)) == 3

    cluster.until("the slots and their owners have spread", has_settled)
    subprocess.run([*client, cluster.binary, etcd, *cluster.addresses("redis-cluster")], check=True)
