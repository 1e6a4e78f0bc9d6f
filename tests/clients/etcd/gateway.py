"""Usage: gateway.py HOST:PORT

Calls the JSON gateway of a new cluster and prints the responses, without what differs between any two clusters.
`../gateway.rs` compares the output for Triune with that for etcd.
"""

import base64
import http.client
import json
import sys

VARYING = {"cluster_id", "member_id", "raft_term", "token", "hash"}


def b64(text):
    return base64.b64encode(text.encode()).decode()


def send(path, body, method="POST", **headers):
    connection = http.client.HTTPConnection(sys.argv[1], timeout=60)
    path = path if path.startswith("/") else f"/v3/{path}"
    connection.request(method, path, body if isinstance(body, str) else json.dumps(body), headers)
    return connection


def fetch(path, body):
    return json.load(send(path, body).getresponse())


def masked(line, hide=()):
    """Replaces varying values by their types, and drops the error fields that only etcd 3.5 has."""

    def mask(fields):
        names = ("code", "message") if "code" in fields else fields
        return {n: type(fields[n]).__name__ if n in VARYING or n in hide else fields[n] for n in names}

    return json.dumps(json.loads(line, object_hook=mask))


def show(connection, hide=()):
    response = connection.getresponse()
    lines = response.read().splitlines()
    print(response.status, response.getheader("content-type"), *(masked(line, hide) for line in lines))
    return json.loads(lines[0])


def call(path, body="", hide=(), **options):
    print(path, str(body)[:100], end=" -> ")
    return show(send(path, body, **options), hide)


def follow(path, body, hide=(), **headers):
    """Opens a stream, prints its first line, and returns a function that prints the next."""
    response = send(path, body, **headers).getresponse()

    def next_line():
        print(path, response.status, masked(response.readline(), hide))

    next_line()
    return next_line


def wait_in_line(path, name, lease, **fields):
    """Starts a call that has to wait. Returns when its key exists."""
    next_event = follow("watch", {"create_request": {"key": b64(f"{name}/{lease:x}")}})
    waiting = send(path, {"name": b64(name), "lease": lease, **fields})
    next_event()
    return waiting, next_event


def keys():
    a, everything = {"key": b64("a")}, {"key": "AA==", "range_end": "AA=="}
    next_event = follow("watch", {"create_request": a | {"prev_kv": True}})
    next_deletion = follow("watch", {"create_request": a | {"filters": ["NOPUT"], "watch_id": "7"}})
    call("kv/put", a | {"value": b64("1")})
    next_event()
    call("/v3beta/kv/put", {"key": "-_8", "value": "YW\nJj", "prevKv": True, "lease": None, "other": [{"x": 1}]})
    call("kv/range", everything | {"limit": "1", "sort_order": "DESCEND", "sort_target": 3})
    call("kv/range", everything | {"revision": 2.0, "limit": "1e1", "sort_order": "other"})
    steps = [{"request_range": a}, {"requestTxn": {"success": [{"request_delete_range": a | {"prev_kv": True}}]}}]
    call("kv/txn", {"compare": [a | {"target": "CREATE", "create_revision": 0}], "failure": steps})
    next_event()
    next_deletion()
    call("kv/compaction", {"revision": 3, "physical": True})
    for body in ("", a | {"revision": 2}, a | {"revision": 99}):
        call("kv/range", body)
    large = b64("x" * 1_000_000)
    for key in "vwxyz":
        call("kv/put", {"key": b64(key), "value": large})
    assert [kv["value"] for kv in fetch("kv/range", {"key": b64("v"), "range_end": b64("~")})["kvs"]] == [large] * 5
    call("kv/put", a | {"value": b64("x" * 1_600_000)})
    call("kv/put", a | {"value": b64("x" * 2_360_000)}, hide=["message"])
    call("kv/deleterange", everything)


def invalid_requests():
    call("kv/other")
    call("kv/range", method="GET")
    for field in ('"key":"YQ=="', '"range_end":"!"', '"limit":1.5', f'"limit":{2**63}', '"limit":[1]', '"keys_only":1'):
        call("kv/range", '{"key":"YQ==",' + field + "}", hide=["message"])
    for body in (
        "{",
        "[]",
        {"success": {}},
        {"success": [None]},
        {"compare": [{"key": "YQ==", "version": 0, "lease": 0}]},
    ):
        call("kv/txn", body, hide=["message"])


def leases():
    for lease in (2**63 - 1, 2**63 - 1, -26, 10, 11, 12):
        call("lease/grant", {"ID": lease, "TTL": 600})
    call("lease/keepalive", '{"ID":10}\n{"ID":"99"}')
    call("lease/timetolive", {"ID": 99})
    call("kv/lease/timetolive", {"ID": 10}, hide=["TTL"])
    call("lease/revoke", {"ID": 99})
    call("lease/leases", hide=["ID"])


def locks():
    name = {"name": b64("lock")}
    call("lock/lock", name | {"lease": 99})
    held = call("lock/lock", name | {"lease": -26})
    cancelled, next_event = wait_in_line("lock/lock", "lock", 10)
    second, _ = wait_in_line("lock/lock", "lock", 11)
    expired, _ = wait_in_line("lock/lock", "lock", 12)
    cancelled.close()
    next_event()
    call("lease/revoke", {"ID": 12})
    call("lock/unlock", {"key": held["key"]})
    call("lock/unlock", {"key": show(second)["key"]})
    show(expired)
    call("lock/unlock")
    held = call("lock/lock", name, hide=["key"])
    show(send("lease/timetolive", {"ID": fetch("kv/range", held)["kvs"][0]["lease"]}), hide=["ID", "TTL"])


def elections():
    name = {"name": b64("election")}
    for path in ("leader", "proclaim", "resign"):
        call(f"election/{path}", name)
    first = {"leader": call("election/campaign", name | {"lease": 10, "value": b64("first")})["leader"]}
    next_leader = follow("election/observe", name)
    second, _ = wait_in_line("election/campaign", "election", 11, value=b64("second"))
    call("election/proclaim", first | {"value": b64("news")})
    next_leader()
    call("election/resign", first)
    next_leader()
    show(second, hide=["revision"])
    call("election/proclaim", first)
    call("election/resign", first)
    call("election/leader", name)
    call("lease/revoke", {"ID": 11})
    call("election/campaign", name | {"lease": 10})
    next_leader()


def maintenance():
    call("cluster/member/list", hide=["ID", "name", "peerURLs", "clientURLs"])
    call("cluster/member/remove", {"ID": -1}, hide=["message"])
    print({name: type(value) for name, value in fetch("maintenance/status", {}).items()})
    call("maintenance/hashkv")
    for action in ("ACTIVATE", "DEACTIVATE"):
        call("maintenance/alarm", {"action": action, "memberID": str(2**64 - 1), "alarm": "NOSPACE"})
    for action in ("VALIDATE", "ENABLE"):
        for version in ("", "3", "3.x", "3.1", "9.0.0", "3.1.0-rc.1"):
            call("maintenance/downgrade", {"action": action, "version": version})
    call("maintenance/downgrade", {"action": "CANCEL"}, hide=["version"])


def users():
    root, user = {"name": "root", "password": "secret"}, {"name": 'a "user" é', "password": "other"}
    span = {"key": b64("app/"), "range_end": b64("app0")}
    call("auth/authenticate", root)
    call("auth/enable")
    for account, role in ((root, "root"), (user, "app")):
        call("auth/user/add", account)
        call("auth/role/add", {"name": role})
        call("auth/user/grant", {"user": account["name"], "role": role})
    call("auth/role/grant", {"name": "app", "perm": span | {"permType": "READWRITE"}})
    call("auth/enable")
    call("auth/authenticate", root | {"password": "wrong"})
    as_root, as_user = ({"Authorization": call("auth/authenticate", account)["token"]} for account in (root, user))
    call("lease/grant", {"ID": 20, "TTL": 600}, **as_user)
    for headers, key in (({}, "app/a"), ({"Authorization": "x"}, "app/a"), (as_user, "election"), (as_user, "app/a")):
        call("kv/range", {"key": b64(key)}, **headers)
        call("lock/lock", {"name": b64(key), "lease": 20}, **headers)
        call("election/leader", {"name": b64(key)}, **headers)
        call("lock/unlock", {"key": b64(f"{key}/14")}, **headers)
        # Unlike etcd, Triune does not reveal the revision when it rejects a watch.
        follow("watch", {"create_request": {"key": b64(key)}}, hide=["header"], **headers)
        call("lease/keepalive", {"ID": 20}, **headers)
    call("kv/range", span, **{"Grpc-Metadata-Token": as_user["Authorization"]})
    call("auth/user/list", **as_user)
    for path in "status user/list user/get role/list role/get user/changepw role/revoke user/revoke".split():
        call(f"auth/{path}", user | span | {"role": "app"}, hide=["authRevision"], **as_root)
    for path in "user/revoke role/revoke user/delete user/delete role/delete role/delete disable".split():
        call(f"auth/{path}", user | span | {"role": "app"}, **as_root)


for section in (keys, invalid_requests, leases, locks, elections, maintenance, users):
    print("##", section.__name__)
    section()
