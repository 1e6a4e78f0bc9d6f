"""On the cluster port each member answers for itself, so clients that combine the nodes' replies get the right result.

The reference is a Redis Cluster of three masters with the same slots. Its `COMMAND` says which commands a client sends
to several nodes. Each of them goes to every node of both clusters, and the replies are compared node by node.
"""

import re
import signal
import subprocess
from collections import Counter
from pathlib import Path

import pytest
import redis
from redis.cluster import RedisCluster

from clients.redis.programs import framework_program
from support import HOST, install
from support.cluster import FIRST_DATA_GROUP, TIMEOUT_SECONDS, Cluster
from support.fixtures import exit_stack

SLOTS = [(0, 5460), (5461, 10921), (10922, 16383)]
# One, two and three keys in those ranges.
KEYS = [["b"], ["c", "{c}2"], ["a", "{a}2", "{a}3"]]
LIBRARY = "#!lua name=shop\nredis.register_function('one', function() return 1 end)"
SCRIPT_SHA = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
# Additions of Redis 8 that Triune lacks.
UNSUPPORTED = {"hotkeys|get", "hotkeys|reset", "hotkeys|start", "hotkeys|stop"}


class Node:
    """A connection that returns replies as they are. An error becomes a string with its code."""

    def __init__(self, port):
        self.port = port
        self.connection = redis.Connection(host=HOST, port=port, protocol=2, socket_timeout=TIMEOUT_SECONDS)

    def __call__(self, *words):
        self.connection.send_command(*words)
        return self.read()

    def read(self):
        try:
            return self.connection.read_response()
        except redis.ResponseError as error:
            return f"error {type(error).__name__}"


def same(reply):
    return reply


def kind(reply):
    """For replies that depend on the time, the allocator or the server's own log."""
    return reply if isinstance(reply, str) else type(reply).__name__


def is_error(reply):
    return isinstance(reply, str)


def fields(reply):
    return dict(zip(reply[::2], reply[1::2], strict=True))


def keyspace(info):
    return re.findall(rb"db\d+:keys=\d+,expires=\d+|role:\w+|cluster_enabled:\d", info)


def counted_slots(reply):
    return sorted((slot, fields(stats)[b"key-count"]) for slot, stats in reply if fields(stats)[b"key-count"])


def cases(dump):
    """Each command in the order in which it runs, and the part of its reply that must be equal."""
    return [
        ("PING", same),
        ("DBSIZE", same),
        ("KEYS *", sorted),
        ("SCAN 0 COUNT 100000", lambda reply: (reply[0], sorted(reply[1]))),
        ("RANDOMKEY", lambda key: [key.decode() in keys for keys in KEYS]),
        ("INFO", keyspace),
        ("CLUSTER SLOT-STATS SLOTSRANGE 0 16383", counted_slots),
        ("MEMORY STATS", lambda reply: fields(reply)[b"keys.count"]),
        ("MEMORY DOCTOR", kind),
        ("MEMORY MALLOC-STATS", kind),
        ("MEMORY PURGE", same),
        ("WAIT 0 0", same),
        ("WAITAOF 1 0 0", same),
        # The client divides these by slot. A node serves only its own, and no mixture.
        *[(f"{name} a {{a}}2", same) for name in ("MGET", "EXISTS", "TOUCH")],
        *[(f"{name} a b", same) for name in ("MGET", "EXISTS", "TOUCH", "DEL", "UNLINK")],
        ("MSET a 1 b 2", same),
        ("MSETEX 2 a 1 b 2", same),
        ("MSET {c}3 1 {c}4 2", same),
        ("MSETEX 2 {c}5 1 {c}6 2 EX 1000", same),
        ("DEL {c}3 {c}5", same),
        ("UNLINK {c}4 {c}7", same),
        ("INFO keyspace", keyspace),
        (("SCRIPT", "LOAD", "return 1"), same),
        (f"SCRIPT EXISTS {SCRIPT_SHA} {'0' * 40}", same),
        ("SCRIPT KILL", same),
        ("SCRIPT FLUSH", same),
        (f"SCRIPT EXISTS {SCRIPT_SHA}", same),
        (("FUNCTION", "LOAD", LIBRARY), same),
        (("FUNCTION", "LOAD", LIBRARY + " -- other code"), same),
        ("FUNCTION STATS", same),
        ("FUNCTION KILL", same),
        ("FUNCTION DELETE shop", same),
        ("FUNCTION LIST", same),
        (("FUNCTION", "RESTORE", dump), same),
        ("FCALL one 1 a", same),
        ("FUNCTION FLUSH", same),
        ("FUNCTION STATS", same),
        ("CLIENT SETNAME shop", same),
        ("CLIENT SETINFO LIB-NAME shop", same),
        ("ACL SETUSER shop on >secret ~* +get", same),
        # The members share their users, so only the first one counts it. Clients only check for an error.
        ("ACL DELUSER shop", kind),
        ("ACL USERS", lambda users: b"shop" in users),
        ("ACL SAVE", is_error),
        ("CONFIG REWRITE", is_error),
        ("CONFIG SET slowlog-log-slower-than -1", same),
        ("SLOWLOG RESET", same),
        ("SLOWLOG LEN", same),
        ("SLOWLOG GET", same),
        ("LATENCY RESET", same),
        ("LATENCY LATEST", same),
        ("LATENCY HISTORY command", same),
        ("LATENCY GRAPH command", same),
        ("LATENCY DOCTOR", kind),
        ("CONFIG RESETSTAT", same),
        ("DBSIZE", same),
        ("LATENCY HISTOGRAM dbsize", lambda reply: fields(fields(reply)[b"dbsize"])[b"calls"]),
        # These have no tips, but clients add them up.
        ("PUBSUB NUMSUB news", same),
        ("PUBSUB NUMPAT", same),
        ("PUBSUB CHANNELS", sorted),
        ("PUBSUB SHARDCHANNELS", sorted),
        ("PUBSUB SHARDNUMSUB a b c", same),
    ]


def words_of(command):
    return command.split() if isinstance(command, str) else command


def tips_of(node):
    rows = [row for command in node("COMMAND") for row in (command, *command[9])]
    tips = {row[0].decode(): sorted(tip for tip in row[7] if b"_policy:" in tip) for row in rows}
    return {name: found for name, found in tips.items() if found}


def start_redis_cluster(host):
    ports = [ports["redis-cluster"] for ports in host.ports]
    for number, port in enumerate(ports):
        (directory := host.directory / f"redis{number}").mkdir()
        flags = ["--cluster-enabled", "yes", "--cluster-port", host.ports[number]["peer"], "--appendonly", "yes"]
        command = [install.redis() / "redis-server", "--bind", HOST, "--port", port, "--logfile", "/dev/stderr", *flags]
        host.spawn(f"redis{number}", list(map(str, command)), cwd=directory)
    host.until("Redis serves", lambda: all("Ready to accept" in host.log(f"redis{n}") for n in range(len(ports))))
    nodes = [Node(port) for port in ports]
    for node, slots in zip(nodes, SLOTS, strict=True):
        node("CLUSTER", "ADDSLOTSRANGE", *slots)
        node("CLUSTER", "MEET", HOST, ports[0], host.ports[0]["peer"])
    host.until("the Redis Cluster is up", lambda: all(b"cluster_state:ok" in node("CLUSTER", "INFO") for node in nodes))
    return ports


def masters(cluster):
    """Waits until each member is a master, and all agree. Returns their cluster ports in the order of their slots."""

    def agreed():
        views = [[row[2][1] for row in Node(it["redis-cluster"])("CLUSTER", "SLOTS")] for it in cluster.ports]
        groups = [it for it in cluster.placement()["groups"] if it["is_data"]]
        are_settled = all(it["leader"] == it["voters"][0] for it in groups)
        return are_settled and views.count(views[0]) == len(set(views[0])) == len(cluster.members) and views[0]

    return cluster.until("each member is a master", agreed)


def run_cluster(request, data_groups):
    with exit_stack(request) as stack:
        cluster = stack.enter_context(
            Cluster(["--listeners=redis,admin", "--notify-keyspace-events=Ex"], proxied=False)
        )
        cluster.start_all(data_groups)
        cluster.spread_slots()
        yield cluster


@pytest.fixture(scope="module")
def spread(request, binary):
    yield from run_cluster(request, data_groups=3)


@pytest.fixture(scope="module")
def unspread(request, binary):
    yield from run_cluster(request, data_groups=0)


def replies_of(ports, dump):
    """Gives the nodes different numbers of keys and subscribers. Returns the compared part of each node's replies."""
    nodes, subscribers = [Node(port) for port in ports], []

    def fill():
        for node, keys in zip(nodes, KEYS, strict=True):
            assert [node("SET", key, key) for key in keys] == [b"OK"] * len(keys)

    fill()
    for port, keys in zip(ports, KEYS, strict=True):
        for key in keys:
            subscribers.append(subscriber := Node(port))
            for words in ("SUBSCRIBE", "news"), ("SUBSCRIBE", key), ("PSUBSCRIBE", f"{key}*"), ("SSUBSCRIBE", key):
                assert not is_error(subscriber(*words))

    replies = [(command, [part(node(*words_of(command))) for node in nodes]) for command, part in cases(dump)]
    for flush in "FLUSHDB", "FLUSHALL":
        fill()
        replies += [(flush, node(flush), [it("DBSIZE") for it in nodes]) for node in nodes]
    return replies


@pytest.mark.gate
def test_every_command_for_several_nodes(spread, new_cluster):
    reference = start_redis_cluster(new_cluster(proxied=False))
    ports = masters(spread)
    theirs, ours = Node(reference[0]), Node(ports[0])
    tips = {name: found for name, found in tips_of(theirs).items() if name not in UNSUPPORTED}
    assert tips_of(ours) == tips
    assert tips_of(Node(spread.ports[0]["redis"])) == {}

    theirs("FUNCTION", "LOAD", LIBRARY)
    dump = theirs("FUNCTION", "DUMP")
    theirs("FUNCTION", "FLUSH")
    expected = replies_of(reference, dump)
    run = [[str(word).lower() for word in words_of(command)] for command, *_ in expected]
    assert not tips.keys() - {name for words in run for name in (words[0], "|".join(words[:2]))}, "add a case"

    # The cluster port shows one database, and leaves the others alone.
    other = Node(spread.ports[0]["redis"])
    assert [other("SELECT", 1), other("SET", "job", 1)] == [b"OK", b"OK"]
    differences = [pair for pair in zip(replies_of(ports, dump), expected, strict=True) if pair[0] != pair[1]]
    assert not differences, "\n".join(f"Triune: {ours}\n Redis: {theirs}" for ours, theirs in differences)
    assert other("GET", "job") == b"1"


@pytest.mark.gate
def test_copy_and_scripts_follow_the_rules_of_redis_cluster(unspread, new_cluster):
    """One group has all keys here, so only the port's own checks can reject a command."""
    options = ["", "REPLACE", "DB 0 REPLACE", "DB 1", "DB 16", "DB -1", "DB x", "DB", "1", "DB 1 DB 0"]
    commands = [["SET", "{a}x", "1"], *(f"COPY {{a}}x {{a}}y {it}".split() for it in options)]
    # `a` and `d` have different slots at the last master.
    calls = [
        "'get', 'd'",
        "'mget', 'a', '{a}x'",
        "'mget', 'a', 'd'",
        "'copy', '{a}x', 'd'",
        "'copy', '{a}x', '{a}y', 'db', 0, 'replace'",
        "'copy', '{a}x', '{a}y', 'db', 1",
        "'move', 'a', 1",
        "'select', 1",
    ]
    for header in "", "#!lua\n", "#!lua flags=allow-cross-slot-keys\n", "#!lua flags=no-cluster\n":
        commands += [["EVAL", f"{header}return redis.call({call})", 1, "a"] for call in calls]

    def reply(node, words):
        node.connection.send_command(*words)
        try:
            return node.connection.read_response()
        except redis.ResponseError as error:
            return str(error)

    theirs = Node(start_redis_cluster(new_cluster(proxied=False))[-1])
    ours = Node(unspread.ports[unspread.leader()]["redis-cluster"])
    for words in commands:
        assert reply(ours, words) == reply(theirs, words), words


@pytest.mark.gate
def test_redis_py_gets_each_keyspace_event_once(spread):
    ports = masters(spread)
    keys = {f"session:{number}" for number in range(20)}
    with RedisCluster(HOST, ports[0]) as client, client.keyspace_notifications() as notifications:
        notifications.subscribe_keyevent("expired")
        channel = "__keyevent@0__:expired"
        spread.until("all are subscribed", lambda: all(Node(port)("PUBSUB", "NUMSUB", channel)[1] for port in ports))
        for key in keys:
            client.set(key, 1, px=50)
        events = Counter()
        while event := notifications.get_message(timeout=0.5 if events.keys() == keys else TIMEOUT_SECONDS):
            events[event.key] += 1
    assert events == dict.fromkeys(keys, 1)


@pytest.mark.gate
def test_redis_py_resubscribes_to_a_shard_channel_at_any_member(spread):
    """The library reconnects to the node that it had, which need not be the slot's master any more."""
    ports = masters(spread)
    with RedisCluster(HOST, ports[0]) as client:
        for node in client.get_primaries():
            with client.get_redis_connection(node).pubsub() as subscriber:
                subscriber.ssubscribe("orders")
                assert subscriber.get_message(timeout=TIMEOUT_SECONDS)["type"] == "ssubscribe"
                subscriber.connection.disconnect()
                subscriber.connection.connect()
                assert subscriber.get_message(timeout=TIMEOUT_SECONDS)["type"] == "ssubscribe"
                client.spublish("orders", node.name)
                assert subscriber.get_message(timeout=TIMEOUT_SECONDS)["data"] == node.name.encode()


@pytest.mark.long
def test_go_redis_resubscribes_after_its_channel_has_moved(cluster):
    """The library reconnects by its old map of the slots, and follows no `MOVED` then."""
    module = install.once(f"sharded-pubsub-{install.GO_REDIS_VERSION}", lambda it: install.go_get(it, install.GO_REDIS))
    program = install.go_program(module, Path(__file__).with_name("sharded_pubsub.go"))
    cluster.start_all(data_groups=3)
    cluster.spread_slots()
    cluster.spawn("subscriber", [*program, f"{HOST}:{masters(cluster)[0]}"])
    standalone = Node(cluster.ports[0]["redis"])

    def arrives(message):
        standalone("SPUBLISH", "{a}", message)
        return message in (cluster.directory / "subscriber.out").read_text()

    cluster.until("the subscriber has a message", lambda: arrives("before"))
    cluster.move_slots("{a}", FIRST_DATA_GROUP)
    assert standalone("CLIENT", "KILL", "TYPE", "pubsub") == 1
    cluster.until("the subscriber has a message again", lambda: arrives("after"))


@pytest.mark.long
@pytest.mark.parametrize("layout", ["unspread", "spread"])
def test_socket_io_fetches_the_sockets_of_all_servers(request, layout):
    port = request.getfixturevalue(layout).ports[0]["redis-cluster"]
    subprocess.run([*framework_program("socketio", "cluster"), str(port)], check=True, timeout=TIMEOUT_SECONDS)


@pytest.mark.case("gate", fault="kill")
@pytest.mark.case("long", fault="pause")
def test_a_follower_that_is_down_is_not_offered(unspread, fault):
    cluster = unspread
    follower = (cluster.leader() + 1) % 3
    others = [ports["redis-cluster"] for member, ports in enumerate(cluster.ports) if member != follower]
    name = f"{HOST}:{cluster.ports[follower]['redis-cluster']}"

    def view(port):
        with RedisCluster(HOST, port) as client:
            own = client.get_node(HOST, port)
            line = client.execute_command("CLUSTER NODES", target_nodes=own)[name]
            return line["flags"], line["connected"], name in {node.name for node in client.get_replicas()}

    def await_view(what, expected):
        cluster.until(f"the follower is {what}", lambda: all(view(port) == expected for port in others))

    await_view("a replica", ("slave", True, True))
    if fault == "kill":
        cluster.stop(f"m{follower}")
    else:
        cluster.processes[f"m{follower}"].send_signal(signal.SIGSTOP)
    await_view("failed", ("slave,fail", False, False))
    if fault == "kill":
        cluster.start(follower)
    else:
        cluster.processes[f"m{follower}"].send_signal(signal.SIGCONT)
    await_view("a replica again", ("slave", True, True))
    cluster.await_ready()
