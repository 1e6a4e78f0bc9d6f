"""After an invalidation from SQL, a client's value expires early. book/test_recipes.py has real readers."""

import pytest

from support.redis_client import connect

pytestmark = pytest.mark.gate

DATABASES = 0, 8


def start(new_cluster, postgres, window, size):
    flags = ["--listeners=redis,admin", f"--cache-invalidation-window={window}"]
    cluster = new_cluster(flags, proxied=False, size=size)
    cluster.add_source(postgres)
    cluster.start_all()
    return cluster


def cache(cluster, member, database):
    return connect(f"redis://{cluster.addresses('redis')[member]}/{database}")


def ttl_of_new_value(client, key):
    return client.pipeline().set(key, "value", ex=600).ttl(key).execute()[1]


def test_marks_outlive_the_leader_and_spare_the_source(new_cluster, new_postgres):
    postgres = new_postgres()
    cluster = start(new_cluster, postgres, window="1h", size=3)
    for database in DATABASES:
        postgres.sql(f"SELECT triune.invalidate({database}, 'copy'), triune.redis({database}, 'DEL', 'lock')")
    postgres.sql("SELECT triune.invalidate(0, 'set'), triune.redis(0, 'SET', 'set', 'v')")
    # The script stores the TTL that it has seen itself.
    script = "redis.call('SET', KEYS[1], '') redis.call('APPEND', KEYS[1], redis.call('TTL', KEYS[1]))"
    postgres.sql(f"SELECT triune.invalidate(0, 'lua'), triune.script(0, 'EVAL', $${script}$$, ARRAY['lua'])")
    client = cache(cluster, 0, 0)
    client.execute_command("SOURCE.WAIT", "shop", 120_000)
    assert [client.ttl("set"), client.ttl("lua"), client.get("lua")] == [-1, -1, b"-1"]

    leader = cluster.leader()
    cluster.stop(f"m{leader}")
    cluster.start(leader)
    cluster.await_ready()
    for database in DATABASES:
        client = cache(cluster, cluster.leader(), database)
        assert [ttl_of_new_value(client, key) for key in ("lock", "copy")] == [600, 1], database


def test_window_of_zero_only_deletes(new_cluster, new_postgres):
    postgres = new_postgres()
    cluster = start(new_cluster, postgres, window="0", size=1)
    for database in DATABASES:
        client = cache(cluster, 0, database)
        client.set("copy", "old")
        postgres.sql(f"SELECT triune.invalidate({database}, 'copy')")
        client.execute_command("SOURCE.WAIT", "shop", 120_000)
        assert client.get("copy") is None
        assert ttl_of_new_value(client, "copy") == 600
