"""The Python clients of `test_single_sign_on.py`, which describes the arguments."""

import asyncio
import json
import sys
import threading
import time
import urllib.request

NAME, ADDRESSES, TOKEN_URL, SECONDS = sys.argv[1:]


def new_token():
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(TOKEN_URL) as response:
        return json.load(response)["access_token"]


def ticks():
    end = time.monotonic() + int(SECONDS)
    while time.monotonic() < end:
        yield
        time.sleep(0.5)


def librdkafka():
    """It fetches its tokens itself."""
    from confluent_kafka import Consumer, Producer

    errors = []
    settings = {"bootstrap.servers": ADDRESSES, "security.protocol": "sasl_plaintext", "sasl.mechanism": "OAUTHBEARER"}
    settings |= {
        "sasl.oauthbearer.method": "oidc",
        "sasl.oauthbearer.token.endpoint.url": TOKEN_URL,
        "error_cb": errors.append,
    }
    settings |= {"sasl.oauthbearer.client.id": NAME, "sasl.oauthbearer.client.secret": "unused"}
    producer, consumer = Producer(settings), Consumer(settings | {"group.id": NAME, "auto.offset.reset": "earliest"})
    consumer.subscribe([NAME])
    for _ in ticks():
        producer.produce(NAME, b"value")
        assert producer.flush(30) == 0
        assert consumer.poll(30).value() == b"value"
        assert not errors, errors
    consumer.close()


def kafka_python():
    from kafka import KafkaProducer
    from kafka.net.sasl.oauth import AbstractTokenProvider

    class Provider(AbstractTokenProvider):
        def token(self):
            return new_token()

    login = {
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "OAUTHBEARER",
        "sasl_oauth_token_provider": Provider(),
    }
    producer = KafkaProducer(bootstrap_servers=ADDRESSES.split(","), **login)
    for _ in ticks():
        producer.send(NAME, b"value").get(30)
    producer.close()


def aiokafka():
    """It never logs in again, so it loses its connection after each token."""
    from aiokafka import AIOKafkaProducer
    from aiokafka.abc import AbstractTokenProvider

    class Provider(AbstractTokenProvider):
        async def token(self):
            return new_token()

    async def produce():
        login = {
            "security_protocol": "SASL_PLAINTEXT",
            "sasl_mechanism": "OAUTHBEARER",
            "sasl_oauth_token_provider": Provider(),
        }
        async with AIOKafkaProducer(bootstrap_servers=ADDRESSES, **login) as producer:
            for _ in ticks():
                await producer.send_and_wait(NAME, b"value")

    asyncio.run(produce())


def redis_py():
    """It does not retry, so only its `AUTH` on the open connection keeps the calls from failing."""
    from redis import Redis
    from redis.auth.token import SimpleToken
    from redis.backoff import NoBackoff
    from redis.credentials import StreamingCredentialProvider
    from redis.retry import Retry

    class Provider(StreamingCredentialProvider):
        def get_credentials(self):
            return "default", new_token()

        def on_next(self, callback):
            def renew():
                while True:
                    time.sleep(5)
                    callback(SimpleToken(new_token(), -1, 0, {"oid": "default"}))

            threading.Thread(target=renew, daemon=True).start()

        def on_error(self, callback):
            pass

        def is_streaming(self):
            return True

    host, port = ADDRESSES.split(",")[0].split(":")
    client = Redis(host, int(port), credential_provider=Provider(), retry=Retry(NoBackoff(), 0))
    for count, _ in enumerate(ticks(), 1):
        assert client.incr(NAME) == count


{"librdkafka": librdkafka, "kafka-python": kafka_python, "aiokafka": aiokafka, "redis-py": redis_py}[NAME]()
