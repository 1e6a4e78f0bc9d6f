"""What redis-py and etcdctl see if they never renew their token. test_single_sign_on.py runs it.

Usage: expiry.py REDIS_ADDRESS ETCD_ADDRESS TOKEN_URL GRACE_SECONDS
"""

import base64
import json
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from subprocess import run

import pytest
import redis

REDIS, ETCD, TOKEN_URL, GRACE_SECONDS = sys.argv[1:]
TIMEOUT_SECONDS = 90


def new_token():
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(TOKEN_URL) as response:
        return json.load(response)["access_token"]


def connect(token):
    """A bare connection retries no command."""
    host, port = REDIS.split(":")
    connection = redis.Connection(host=host, port=port, password=token, protocol=2, socket_timeout=TIMEOUT_SECONDS)
    connection.connect()
    return connection


def call(connection, *words):
    connection.send_command(*words)
    return connection.read_response()


def etcdctl(token, *words):
    command = ["etcdctl", "--endpoints", ETCD, "--auth-jwt-token", token, "--command-timeout=30s", *words]
    return run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)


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

    # A token expires at a wall-clock time, so there is nothing else to wait for.
    time.sleep(ends_at - 5 - time.time())
    fresh = new_token()
    writer = connect(fresh)
    time.sleep(max(0, ends_at + 1 - time.time()))

    call(writer, "PUBLISH", "app/news", "in the grace period")
    assert etcdctl(fresh, "put", "app/news", "in the grace period").returncode == 0
    call(writer, "RPUSH", "app/jobs", "job")
    assert blocked.read_response() == [b"app/jobs", b"job"]
    print("ok: a request that waits across its token's expiry gets a response")

    assert "invalid auth token" in etcdctl(token, "get", "app/news").stderr
    with pytest.raises(redis.AuthenticationError, match="the token has expired"):
        call(careless, "GET", "app/news")
    print("ok: the next request must authenticate again")

    (messages, closed_at), (watched, ended_at) = subscription.result(), watching.result()
    assert messages == [b"in the grace period"], (messages, watched)
    assert "in the grace period" in watched.stdout, (messages, watched)
    assert "invalid auth token" in watched.stderr, watched
    # The members convert the end to a clock of their own, in whole ms.
    assert min(closed_at, ended_at) > ends_at + int(GRACE_SECONDS) - 0.1
    print(f"ok: a subscription ends {closed_at - ends_at:.1f} s after its token, a watch {ended_at - ends_at:.1f} s")

    call(idle, "AUTH", new_token())
    assert call(idle, "CLIENT", "ID") == idle_id
    print("ok: an idle connection stays open, and logs in again")


main()
