"""A leader that is paused under its lease serves no stale read when it resumes."""

import signal
import socket

import pytest

from support import HOST, effort
from support.cluster import MEMBERS, TIMEOUT_SECONDS
from support.redis_client import connect


@pytest.mark.case("gate", protocol="raft", faults=1)
@pytest.mark.case("long", protocol="raft", faults=effort(5, 50))
@pytest.mark.case("long", protocol="paxos", faults=effort(5, 50))
@pytest.mark.case("long", protocol="zab", faults=effort(5, 50))
def test_a_paused_leader_serves_no_stale_value(new_cluster, protocol, faults):
    cluster = new_cluster([f"--protocol={protocol}"])
    cluster.start_all()
    for value in range(0, 2 * faults, 2):
        leader = cluster.leader()
        process = cluster.processes[f"m{leader}"]
        others = [member for member in MEMBERS if member != leader]
        with socket.create_connection((HOST, cluster.ports[leader]["redis"]), TIMEOUT_SECONDS) as reader:
            replies = reader.makefile("rb")
            assert ask(reader, replies, b"SET k %d" % value) == b"+OK"
            # These reads make the leader take its lease.
            for _ in range(100):
                assert ask(reader, replies, b"GET k") == b"%d" % value

            process.send_signal(signal.SIGSTOP)
            # Otherwise the first thing that it reads could be news of its successor.
            cluster.network.cut([link for other in others for link in ((leader, other), (other, leader))])
            assert connect(f"redis://{cluster.addresses('redis')[others[0]]}").set("k", value + 1)
            reader.sendall(b"GET k\r\n")
            process.send_signal(signal.SIGCONT)
            cluster.until("the old leader steps down", lambda: cluster.metric(leader, "etcd_server_is_leader") == 0)
            cluster.network.heal()
            reply = read_reply(replies)
            assert reply == b"%d" % (value + 1) or reply.startswith(b"-LOADING"), reply
        cluster.await_ready()


def ask(connection, replies, command):
    connection.sendall(command + b"\r\n")
    return read_reply(replies)


def read_reply(replies):
    """The value of a bulk string, and the whole line of any other reply."""
    line = replies.readline()
    return (replies.readline() if line.startswith(b"$") else line).rstrip()
