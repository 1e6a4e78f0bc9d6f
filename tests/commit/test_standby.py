"""With a synchronous standby, a source applies only what that standby has."""

import pytest
from redis import ResponseError

from commit.stores import FLAGS, Stores, cancel_hanging_commits, connect_application
from sources.source import on_each_version
from support.cluster import background


def place(postgres, order):
    with connect_application(postgres) as sql:
        sql.execute(f"""INSERT INTO orders VALUES ('{order}');
                        SELECT triune.publish('orders', 'key', '{order}'), triune.put('{order}', 'paid')""")


def place_without_the_standby(stores, order):
    """The commit becomes visible on the primary alone. The source must wait."""
    postgres = stores.postgres
    postgres.kill(postgres.ports[1])
    commit = background(place, postgres, order)
    stores.cluster.until("the commit is cancelled", lambda: cancel_hanging_commits(postgres))
    commit.join()
    assert [order] in postgres.sql("SELECT id FROM orders")
    waiting = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
    stores.cluster.until("the source waits for the standby", lambda: postgres.sql(waiting))
    with pytest.raises(ResponseError):
        stores.redis.execute_command("SOURCE.WAIT", "shop", 1000)
    assert stores.key(order) is None


@on_each_version("gate")
def test_cancelled_commit_takes_effect_only_with_its_row(new_cluster, new_postgres):
    cluster, postgres = new_cluster(FLAGS, proxied=False, size=1), new_postgres("fsync = off", standbys=1)
    postgres.sql("CREATE TABLE orders (id text)")
    cluster.add_source(postgres)
    cluster.start_all()
    stores = Stores(cluster, postgres)
    stores.create_topic("orders")
    stores.catch_up()

    place_without_the_standby(stores, "late")
    postgres.start(postgres.ports[1])
    stores.catch_up()
    assert stores.key("late") == b"paid"

    place_without_the_standby(stores, "lost")
    postgres.fail_over(is_standby_down=True)
    place(postgres, "next")
    stores.catch_up()
    assert postgres.sql("SELECT id FROM orders ORDER BY id") == [["late"], ["next"]]
    assert (stores.values("orders"), stores.key("lost")) == ([b"late", b"next"], None)
