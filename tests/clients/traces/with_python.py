"""Usage: with_python.py POSTGRES_URL REDIS ETCD BROKER

Publishes a record in each way, each in a trace of its own, and then consumes them all.
"""

import asyncio
import sys

from opentelemetry import propagate, trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.instrumentation.grpc import GrpcAioInstrumentorClient
from opentelemetry.instrumentation.kafka import KafkaInstrumentor
from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
trace.set_tracer_provider(provider)
tracer = trace.get_tracer("shop")
PsycopgInstrumentor().instrument(enable_commenter=True, skip_dep_check=True)
KafkaInstrumentor().instrument()
GrpcAioInstrumentorClient().instrument()

# aetcd sends no context if it is imported before the instrumentation.
# ruff: noqa: E402
import aetcd
import kafka
import psycopg
import redis

URL, REDIS, ETCD, BROKER = sys.argv[1:]
TOPIC = "python"


def tracked_table():
    with psycopg.connect(URL) as connection:
        connection.cursor().execute("INSERT INTO python_orders VALUES (%s)", [42])


def sql_function():
    with psycopg.connect(URL) as connection:
        connection.cursor().execute("SELECT triune.publish(%s, %s, %s)", [TOPIC, "42", "paid"])


def redis_transaction():
    headers = {}
    propagate.inject(headers)
    transaction = redis.Redis.from_url(f"redis://{REDIS}").pipeline()
    transaction.execute_command("TXN.TRACE", headers["traceparent"])
    transaction.delete("order:42")
    transaction.execute_command("MQ.PRODUCE", TOPIC, "42", "paid")
    transaction.execute()


def etcd_transaction():
    async def commit():
        host, port = ETCD.split(":")
        async with aetcd.Client(host, int(port)) as client:
            await client.transaction([], [client.transactions.put(f".triune/mq/{TOPIC}//42".encode(), b"paid")], [])

    asyncio.run(commit())


def kafka_producer():
    producer = kafka.KafkaProducer(bootstrap_servers=BROKER)
    producer.send(TOPIC, b"paid").get()
    producer.close()


WAYS = [tracked_table, sql_function, redis_transaction, etcd_transaction, kafka_producer]
for way in WAYS:
    with tracer.start_as_current_span(way.__name__):
        way()

consumer = kafka.KafkaConsumer(TOPIC, bootstrap_servers=BROKER, auto_offset_reset="earliest")
for _ in WAYS:
    print(next(consumer).value)
consumer.close()
provider.shutdown()
