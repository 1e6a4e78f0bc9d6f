"""The status, the log and `triune top` report what matters, and no noise."""

import socket
import struct
from base64 import b64encode

import pytest
from confluent_kafka.admin import AdminClient

from defaults.helpers import problems, redis_of, start_one
from inputs.helpers import get, succeed
from support import HOST


@pytest.mark.gate
def test_probes_of_a_load_balancer_are_not_logged(member):
    before = member.log("m0")
    for number in range(40):
        for port in member.ports[0].values():
            with socket.create_connection((HOST, port)) as probe:
                # Every other probe ends with a reset.
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", number % 2, 0))
        with socket.create_connection((HOST, member.ports[0]["peer"])) as probe:
            probe.sendall(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nUser-Agent: a load balancer\r\n\r\n")
    member.until("the wrong check is logged", lambda: "connection closed" in member.log("m0"))
    member.await_ready()
    assert member.log("m0").removeprefix(before).count(" WARN ") == 1, member.log("m0")


@pytest.mark.gate
def test_top_lists_no_key_that_was_used_once(member):
    redis = redis_of(member)
    for number in range(200):
        redis.get("hot")
        redis.get(f"once{number}")
    top = succeed(member, "top")
    assert "hot" in top.split()
    assert "once" not in top


@pytest.mark.gate
def test_members_with_different_transports_name_the_setting(new_cluster):
    cluster = new_cluster(proxied=False, size=2)
    cluster.start(0)
    cluster.start(1, "--peer-transport=grpc")
    cluster.until("both name it", lambda: all("peer.transport" in cluster.log(name) for name in ("m0", "m1")))
    cluster.stop("m0", "m1")


@pytest.mark.gate
def test_the_audit_log_has_deletions_and_denials_by_name_and_no_page_view(new_cluster, tmp_path):
    (tmp_path / "password").write_text("secret")
    member = start_one(new_cluster, f"--root-password-file={tmp_path}/password")
    for line in "topic create orders", f"user add watcher --role=monitor --new-password-file={tmp_path}/password":
        succeed(member, f"{line} --user=root:secret")

    def page(user, path):
        return get(member, path, Authorization=f"Basic {b64encode(f'{user}:secret'.encode()).decode()}")

    assert "Hit rate" in page("watcher", "/cache")[1]
    admin = AdminClient(
        {"bootstrap.servers": member.addresses("kafka")[0], "security.protocol": "SASL_PLAINTEXT"}
        | {"sasl.mechanism": "PLAIN", "sasl.username": "watcher", "sasl.password": "secret"}
    )
    assert admin.delete_topics(["orders"])["orders"].exception()
    succeed(member, "topic delete orders --user=root:secret")

    for kind in "deletion", "denial":
        member.until(
            f"the {kind} is found", lambda: "DeleteTopics" in page("root", f"/audit?kind={kind}&find=orders")[1]
        )
    assert "info" not in succeed(member, "audit watcher --user=root:secret").lower()


@pytest.mark.long
def test_a_delay_topic_without_its_target_is_a_problem(member):
    for line in "topic create due", "topic create later --set=triune.delay.target=due", "topic delete due":
        succeed(member, line)
    succeed(member, "produce later", input="waits\n")
    member.until("the problem shows", lambda: "its target due is gone" in problems(member))
    succeed(member, "topic create due")
    member.until("the problem ends", lambda: problems(member) == "")
    member.until("the record is delivered", lambda: succeed(member, "consume due") == "waits\n")
