"""Writes and reads the part `killed` of a fixture: members that were killed in the middle of transactions.

    m2   killed first, so it lacks the late entries
    m1   killed right after them, so it has them only in its logs
    m0   killed last, so its state files have their results, and a transaction that is prepared

A later build therefore replays entries on two members that the fixture's build has applied on the third, and all must
agree. The entries have steps that fail, forwarded writes with their receipts, and the batches of a SQL source. The dump
of its database has a batch that is applied but not settled, and a transaction that waits.

PostgreSQL cannot run as the root of a user namespace, so it runs outside, and is reached through its Unix socket.
"""

import json
import signal
import tempfile
import time
from difflib import unified_diff
from pathlib import Path

import psycopg
import redis

from operations.released_data import NAMES, new_cluster, run, triune, unpack
from support.cluster import FIRST_DATA_GROUP, MEMBERS
from support.postgres import migration

POSTGRES_SETTINGS = [f"unix_socket_directories = '{tempfile.gettempdir()}'"]
# The hash slots of these tags are in group 0, and in the two data groups.
TAGS = "{a}", "{b}", "{c}"
SECONDS_MAX = 2**32 - 1


def socket_url(postgres):
    return f"postgres:///postgres?user=postgres&host={tempfile.gettempdir()}&port={postgres.ports[0]}"


def client(cluster, member, db=0):
    return redis.Redis(port=cluster.ports[member]["redis"], db=db, decode_responses=True, protocol=2)


def transact(connection, *commands):
    """Returns the replies as text. The fixture's build may report a failed step in them, or abort."""
    pipeline = connection.pipeline()
    for command in commands:
        pipeline.execute_command(*command.split())
    try:
        return str(pipeline.execute(raise_on_error=False))
    except redis.RedisError as error:
        return str(error)


def work(cluster, database, phase, members):
    for member in members:
        connection, name = client(cluster, member), f"{phase}{member}"
        # At least one of the data groups is led by another member.
        for tag in TAGS:
            connection.set(f"{tag}text", "x")
            connection.incr(f"{tag}count")
            connection.eval("return redis.call('rpush', KEYS[1], ARGV[1])", 1, f"{tag}list", name)
        for kind, tags in ("local", TAGS[:1]), ("spread", TAGS):
            for outcome, key in ("whole", "list"), ("failing", "text"):
                order = f"{name}-{kind}-{outcome}"
                steps = [step for tag in tags for step in (f"INCR {tag}count", f"RPUSH {tag}{key} {order}")]
                guard, record = f"TXN.ONCE {order} {SECONDS_MAX}", f"MQ.PRODUCE orders {order} paid"
                transact(connection, guard, f"KV.PUT order/{order} paid", *steps, record)
    transact(connection, "MQ.COMMIT billing orders 0 2")
    for key in "list", "text":
        call(database, f"{phase}-{key}", key)
    connection.execute_command("SOURCE.WAIT", "shop", 60_000)


def call(database, order, key):
    with database.transaction():
        database.execute("SELECT triune.publish('orders', %s, 'paid')", [order])
        database.execute("SELECT triune.redis(0, 'RPUSH', %s, %s)", [f"{TAGS[1]}{key}", order])
        database.execute("SELECT triune.put(%s, 'paid')", [f"order/{order}"])


def kill_during_a_transaction(cluster):
    """Kills m1, and with it the quorum, at a moment when m0 has a prepared transaction."""
    process, connection = cluster.processes["m1"], client(cluster, 0).connection_pool.get_connection()
    for attempt in range(100):
        steps = [word for tag in TAGS for word in (3, "RPUSH", f"{tag}list", f"last{attempt}")]
        connection.send_command("TXN.EXEC", 3, "KV.PUT", "order/last", attempt, *steps)
        time.sleep(attempt / 1000)
        process.send_signal(signal.SIGSTOP)
        time.sleep(0.1)
        if cluster.metric(0, "triune_cache_holds"):
            return cluster.stop("m1")
        process.send_signal(signal.SIGCONT)
        connection.read_response()
    raise AssertionError("no attempt has left a transaction prepared")


def make(fixture, url):
    fixture.mkdir(parents=True)
    with new_cluster() as cluster, psycopg.connect(url, autocommit=True) as database:
        database.execute(migration())
        cluster.flags += [f"--source=shop={url}"]
        cluster.start_all()
        triune(cluster, "topic create orders --set=retention.ms=-1")
        cluster.add_data_groups(2)
        triune(cluster, f"slots move 0-4095 --database=0 --force --to={FIRST_DATA_GROUP}")
        triune(cluster, f"slots move 4096-8191 --to={FIRST_DATA_GROUP + 1}")
        work(cluster, database, "early", MEMBERS)
        cluster.stop("m2")
        for group in 0, *cluster.data_group_ids:
            cluster.leader(group)
        work(cluster, database, "late", MEMBERS[:2])

        with psycopg.connect(url) as blocker:
            # A settlement inserts into this table.
            blocker.execute("LOCK TABLE triune.applied IN SHARE MODE")
            call(database, "unsettled", "list")
            cluster.until(
                "the batch is applied", lambda: client(cluster, 0).execute_command("KV.GET", "order/unsettled")
            )
            kill_during_a_transaction(cluster)
            # Longer than a flush may be deferred.
            time.sleep(6)
            assert cluster.metric(0, "triune_cache_holds")
            cluster.stop("m0")
            database.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'relation'")
        call(database, "waiting", "list")

        dump = run("pg_dump", "--inserts", "--no-owner", "--no-comments", url)
        (fixture / "database.sql").write_text(dump)
        flags = ["--owner=0", "--group=0", "--sort=name"]
        files = [f"--directory={cluster.directory}", *NAMES, f"--directory={fixture}", "database.sql"]
        run("tar", "--create", "--xz", f"--file={fixture}/data.tar.xz", *flags, *files)
        (fixture / "database.sql").unlink()
    (fixture / "contents.txt").write_text(recovered_contents(fixture, url))


def recovered_contents(fixture, url):
    """Starts the members and their source, and reads all that `make` has written."""
    with new_cluster() as cluster, psycopg.connect(url, autocommit=True) as database:
        unpack(fixture, cluster)
        database.execute("DROP SCHEMA IF EXISTS triune, triune_tracks CASCADE")
        run("psql", "--quiet", "--set=ON_ERROR_STOP=1", f"--file={Path(cluster.directory, 'database.sql')}", url)
        database.execute(migration())
        cluster.flags += [f"--source=shop={url}"]
        # Only m0 can lead these two. The leader decides whether the entries at the end of its log are committed.
        cluster.start(0)
        cluster.start(2)
        cluster.until("m2 is ready", lambda: cluster.page(2, "/readyz"))
        connection = client(cluster, 2)
        connection.mget([f"{tag}count" for tag in TAGS])
        cluster.start(1)
        cluster.await_ready()
        connection.execute_command("SOURCE.WAIT", "shop", 60_000)

        lines = [f"{tag} {connection.get(f'{tag}count')} {connection.lrange(f'{tag}list', 0, -1)}" for tag in TAGS]
        lines += run("etcdctl", f"--endpoints={cluster.addresses('etcd')[2]}", "get", "order/", "--prefix").split()
        consumer = ["kcat", "-C", "-e", "-q", "-b", cluster.addresses("kafka")[2], "-t", "orders"]
        lines += run(*consumer, "-f", "%o %T %k %s\\n").splitlines()
        lines += [" ".join(triune(cluster, "consumer-group describe billing").splitlines()[-1].split()[:5])]
        ids = [f"{phase}0-spread-{outcome}" for phase in ("early", "late") for outcome in ("whole", "failing")]
        lines += [f"{name} {connection.execute_command('TXN.CURSOR', name)}" for name in ids]
        lines += map(str, database.execute("SELECT command, args FROM triune.rejected_calls ORDER BY txn, n"))
        check_digests(cluster)
    return "".join(f"{line}\n" for line in lines)


def check_digests(cluster):
    def at_equal_positions():
        pages = [json.loads(cluster.page(member, "/groups")) for member in MEMBERS]
        return len({tuple(group["applied"] for group in page) for page in pages}) == 1 and pages

    pages = cluster.until("all members have applied the same entries", at_equal_positions)
    assert len({tuple(group["digest"] for group in page) for page in pages}) == 1, pages
    # A member that differs replaces its state with a snapshot, after which the digests would be equal too.
    for name in NAMES:
        assert "snapshot" not in cluster.log(name), cluster.log(name)


def check(fixture, url):
    expected, found = (fixture / "contents.txt").read_text(), recovered_contents(fixture, url)
    assert found == expected, "".join(unified_diff(expected.splitlines(True), found.splitlines(True)))
