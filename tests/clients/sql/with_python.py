"""The Python drivers and tools. See test_clients.py."""

import asyncio
import itertools
import json
import re
import sys
import uuid
from pathlib import Path

CLIENT, ADDRESS, OPTION = sys.argv[1:]
URL = f"postgresql://postgres@{ADDRESS}"
POOLED = OPTION == "pooled"


def numbered(sql, prefix):
    numbers = itertools.count(1)
    return re.sub(r"\?", lambda _: f"{prefix}{next(numbers)}", sql)


def serve(execute, wrap_json):
    decoders = {"bytes": bytes, "text": bytes.decode, "int": int, "float": float, "null": lambda _: None}
    decoders |= {"uuid": lambda raw: uuid.UUID(raw.decode()), "json": lambda raw: wrap_json(json.loads(raw))}
    for line in sys.stdin:
        sql, *fields = line.rstrip("\n").split("\t")
        values = [decoders[kind](bytes.fromhex(digits)) for kind, digits in (field.split(":") for field in fields)]
        try:
            execute(sql, values)
            print("ok")
        except Exception as error:
            print("error", *str(error).split())


def with_psycopg():
    import psycopg

    connection = psycopg.connect(URL, autocommit=True, **({"prepare_threshold": None} if POOLED else {}))
    serve(lambda sql, values: connection.execute(sql.replace("?", "%s"), values), psycopg.types.json.Jsonb)


def with_psycopg2():
    import psycopg2.extras

    psycopg2.extras.register_uuid()
    connection = psycopg2.connect(URL)
    connection.autocommit = True
    serve(lambda sql, values: connection.cursor().execute(sql.replace("?", "%s"), values), psycopg2.extras.Json)


def with_asyncpg():
    import asyncpg

    run = asyncio.new_event_loop().run_until_complete
    connection = run(asyncpg.connect(URL, **({"statement_cache_size": 0} if POOLED else {})))

    async def execute(sql, values):
        async with connection.transaction():
            await connection.execute(numbered(sql, "$"), *values)

    serve(lambda sql, values: run(execute(sql, values)), json.dumps)


def engine():
    import sqlalchemy

    options = {"prepare_threshold": None} if POOLED else {}
    return sqlalchemy.create_engine(f"postgresql+psycopg://postgres@{ADDRESS}", connect_args=options)


def with_sqlalchemy():
    from sqlalchemy import JSON, bindparam, text

    database = engine()

    def execute(sql, values):
        # As in `func.triune.publish(…)`, each parameter gets a cast that follows from its value.
        types = [JSON if isinstance(value, dict) else None for value in values]
        parameters = [bindparam(f"p{n + 1}", value, types[n]) for n, value in enumerate(values)]
        with database.begin() as connection:
            connection.execute(text(numbered(sql, ":p")).bindparams(*parameters))

    serve(execute, dict)


def with_alembic():
    from alembic.migration import MigrationContext
    from alembic.operations import Operations

    with engine().begin() as connection:
        Operations(MigrationContext.configure(connection)).execute(Path(OPTION).read_text())


def with_django():
    import django
    from django.conf import settings
    from django.db import connection, migrations
    from django.db.migrations.state import ProjectState

    host, port, name = re.split("[:/]", ADDRESS)
    database = {"ENGINE": "django.db.backends.postgresql", "HOST": host, "PORT": port, "NAME": name, "USER": "postgres"}
    settings.configure(DATABASES={"default": database})
    django.setup()

    class Migration(migrations.Migration):
        operations = [migrations.RunSQL(Path(OPTION).read_text())]

    with connection.schema_editor() as editor:
        Migration("0001_triune", "shop").apply(ProjectState(), editor)


def with_redis_py():
    from redis.cluster import RedisCluster

    client = RedisCluster.from_url(f"redis://{ADDRESS}")
    for line in sys.stdin:
        print("null" if client.execute_command("TXN.EXEC", *line.split()) is None else "ok")


globals()["with_" + CLIENT.replace("-", "_")]()
