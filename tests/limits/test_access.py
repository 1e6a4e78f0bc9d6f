"""The limits on connections, users and tokens."""

import asyncio
import urllib.request
from contextlib import ExitStack, suppress

import pytest
from aetcd import rpc
from kafka.protocol.metadata import ApiVersionsRequest
from kafka.protocol.sasl import SaslAuthenticateRequest, SaslHandshakeRequest
from redis import Redis

from limits.broker import Broker
from limits.helpers import KIB, channel, dial, rejected, start
from support import HOST
from support.cluster import TIMEOUT_SECONDS
from support.oidc import Issuer

pytestmark = pytest.mark.long


def try_connections(cluster, port, request, reply, rejection=b""):
    """Opens 10,000 connections, and one more. The limit is fair among addresses, so each has its own."""
    member = start(cluster)
    with ExitStack() as connections:

        def first_reply(number):
            connection = connections.enter_context(
                dial(cluster, member, port, f"127.1.{number // 250}.{1 + number % 250}")
            )
            with suppress(ConnectionError):
                connection.sendall(request)
                return connection.recv(4 * KIB)
            return b""

        for number in range(10_000):
            assert reply in first_reply(number), f"connection {number} was rejected"
        assert first_reply(10_000) == rejection


def test_etcd_connections(cluster):
    request = (
        b'POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\nContent-Length: 34\r\n\r\n{"key":"a2V5","serializable":true}'
    )
    try_connections(cluster, "etcd", request, b"200 OK")


def test_redis_connections(cluster):
    try_connections(cluster, "redis", b"PING\r\n", b"+PONG", b"-ERR max number of clients reached\r\n")


def test_kafka_connections(cluster):
    request = ApiVersionsRequest[0]()
    request.with_header(correlation_id=int.from_bytes(b"echo", "big"))
    try_connections(cluster, "kafka", request.encode(header=True, framed=True), b"echo")


async def test_users_and_roles(cluster):
    auth = rpc.AuthStub(channel(cluster, start(cluster)))

    def add_user(name):
        return auth.UserAdd(rpc.AuthUserAddRequest(name=name, options={"no_password": True}))

    def add_role(name):
        return auth.RoleAdd(rpc.AuthRoleAddRequest(name=name))

    for add in add_user, add_role:
        for batch in range(100):
            await asyncio.gather(*(add(f"n{batch}-{number}") for number in range(100)))
        with rejected("too many"):
            await add("more")


def start_with_root(cluster, *flags):
    (cluster.directory / "password").write_text("secret")
    cluster.flags += [f"--root-password-file={cluster.directory}/password", *flags]
    cluster.start_all()


def log_in(cluster, user, password):
    return Redis(HOST, cluster.ports[0]["redis"], username=user, password=password, socket_timeout=TIMEOUT_SECONDS)


def log_in_to_kafka(cluster, mechanism, message):
    broker = Broker(cluster, 0)
    broker.call(SaslHandshakeRequest[1](mechanism))
    assert not broker.call(SaslAuthenticateRequest[1](message.encode())).auth_bytes


def test_rules_and_passwords(cluster):
    start_with_root(cluster)
    root = log_in(cluster, "root", "secret")
    passwords = [str(number).ljust(16 * KIB - 100, "x") for number in range(8)]
    patterns = [f"~{number:0126}" for number in range(127)]
    root.execute_command("ACL SETUSER", "app", "on", "+@all", *patterns)
    for password in passwords:
        root.execute_command("ACL SETUSER", "app", f">{password}")
    assert log_in(cluster, "app", passwords[-1]).set(patterns[-1][1:], "v")
    log_in_to_kafka(cluster, "PLAIN", f"\0app\0{passwords[-1]}")
    with rejected("password"):
        root.execute_command("ACL SETUSER", "app", ">ninth")
    with rejected("rules"):
        root.execute_command("ACL SETUSER", "app", "~" + "x" * KIB)


async def test_token_size(cluster):
    issuer = Issuer(cluster)
    flags = [
        f"--oidc-issuer={issuer.url}",
        "--oidc-audience=triune",
        "--oidc-roles-claim=groups",
        "--oidc-role-prefix=",
        "--oidc-allow-root=true",
    ]
    start_with_root(cluster, *flags)

    def token_with(roles):
        return issuer.token("ada", exp=4_000_000_000, groups=["root", *(f"{number:040}" for number in range(roles))])

    token = token_with(827)
    assert 48 * KIB - 100 < len(token) <= 48 * KIB, len(token)
    assert log_in(cluster, "default", token).set("k", "v")
    log_in_to_kafka(cluster, "OAUTHBEARER", f"n,,\1auth=Bearer {token}\1\1")
    kv = rpc.KVStub(channel(cluster, 0))
    await kv.Put(rpc.PutRequest(key=b"k"), metadata=[("token", token)])
    page = urllib.request.Request(
        f"http://{cluster.addresses('admin')[0]}/metrics", headers={"Authorization": f"Bearer {token}"}
    )
    urllib.request.build_opener(urllib.request.ProxyHandler({})).open(page, timeout=TIMEOUT_SECONDS).close()
    with rejected("UNAUTHENTICATED"):
        await kv.Put(rpc.PutRequest(key=b"k"), metadata=[("token", token_with(830))])
