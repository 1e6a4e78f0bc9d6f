"""What redis-py and etcdctl see if they never renew their token. `scenario.py` runs it.

Usage: expiry.py REDIS_ADDRESS ETCD_ADDRESS TOKEN_URL GRACE_SECONDS
"""

import base64
import json
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from subprocess import PIPE, run

import redis

REDIS, ETCD, TOKEN_URL, GRACE_SECONDS = sys.argv[1:]
PATIENCE_SECONDS = 90


def new_token():
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(TOKEN_URL) as response:
        return json.load(response)["access_token"]


def connect(token):
    """A bare connection repeats no command."""
    host, port = REDIS.split(":")
    connection = redis.Connection(host=host, port=port, password=token, protocol=2, socket_timeout=PATIENCE_SECONDS)
    connection.connect()
    return connection


def call(connection, *words):
    connection.send_command(*words)
    return connection.read_response()


def etcdctl(token, *words):
    command = ["etcdctl", "--endpoints", ETCD, "--auth-jwt-token", token, "--command-timeout=30s", *words]
    return run(command, stdout=PIPE, stderr=PIPE, text=True, timeout=PATIENCE_SECONDS)


def subscribe(token):
    """Returns the messages, and the time at which the member has closed the connection."""
    connection, messages = connect(token), []
    call(connection, "SUBSCRIBE", "app/news")
    try:
        while True:
            messages.append(connection.read_response()[-1])
    except redis.ConnectionError:
        return messages, time.time()


def watch(token):
    """Returns the result of etcdctl, and the time at which it has ended."""
    return etcdctl(token, "watch", "app/news"), time.time()


def main():
    token = new_token()
    ends_at = json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["exp"]
    idle, careless, blocked = (connect(token) for _ in range(3))
    idle_id = call(idle, "CLIENT", "ID")
    blocked.send_command("BLPOP", "app/jobs", 0)
    pool = ThreadPoolExecutor()
    subscription, watching = pool.submit(subscribe, token), pool.submit(watch, token)

    # The end of a token is a time of day, so there is nothing else to wait for.
    time.sleep(ends_at - 5 - time.time())
    fresh = new_token()
    writer = connect(fresh)
    time.sleep(max(0, ends_at + 1 - time.time()))

    call(writer, "PUBLISH", "app/news", "in the grace time")
    assert etcdctl(fresh, "put", "app/news", "in the grace time").returncode == 0
    call(writer, "RPUSH", "app/jobs", "job")
    assert blocked.read_response() == [b"app/jobs", b"job"]
    print("ok: a request that waits across the end of its token is answered")

    assert "invalid auth token" in etcdctl(token, "get", "app/news").stderr
    try:
        call(careless, "GET", "app/news")
        sys.exit("an expired token has read a key")
    except redis.AuthenticationError as error:
        assert "the token has expired" in str(error), error
    print("ok: the next request needs a new login")

    (messages, closed_at), (watched, ended_at) = subscription.result(), watching.result()
    assert messages == [b"in the grace time"] and "in the grace time" in watched.stdout, (messages, watched)
    assert "invalid auth token" in watched.stderr, watched
    # The members convert the end to a clock of their own, in whole ms.
    assert min(closed_at, ended_at) > ends_at + int(GRACE_SECONDS) - 0.1
    print(
        f"ok: a subscription ends {closed_at - ends_at:.1f} s after its token, and a watch after {ended_at - ends_at:.1f} s"
    )

    call(idle, "AUTH", new_token())
    assert call(idle, "CLIENT", "ID") == idle_id
    print("ok: an idle connection stays open, and logs in again")


main()
