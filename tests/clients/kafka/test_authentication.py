"""Stock Kafka clients authenticate to `triune dev --tls`, with each SASL mechanism and with a certificate."""

import subprocess
from collections import namedtuple
from contextlib import closing

import pytest
from kafka import KafkaProducer

from support import HOST
from support.cluster import TIMEOUT_SECONDS, DevCluster
from support.fixtures import exit_stack

pytestmark = pytest.mark.gate

MECHANISMS = "PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"


Broker = namedtuple("Broker", "address certificates")


@pytest.fixture(scope="module")
def broker(request, binary):
    with exit_stack(request) as stack:
        cluster = stack.enter_context(DevCluster(["--listeners=etcd,kafka", "--tls", "--tls-client-auth=optional"]))
        (cluster.directory / "password").write_text("secret")
        cluster.flags.append(f"--root-password-file={cluster.directory}/password")
        cluster.start_all()
        yield Broker(f"{HOST}:{9092 + cluster.offset}", cluster.directory / "dev/tls")


def kcat_command(broker, settings, *arguments):
    flags = [
        f"-X{key}={value}" for key, value in (settings | {"ssl.ca.location": broker.certificates / "ca.pem"}).items()
    ]
    return ["kcat", "-b", broker.address, *flags, *arguments]


def kcat(*arguments, stdin=""):
    return subprocess.run(kcat_command(*arguments), input=stdin, capture_output=True, text=True, timeout=120)


def assert_rejected(broker, settings, message):
    with subprocess.Popen(
        kcat_command(broker, settings, "-Lm60", "-dbroker"), stderr=subprocess.PIPE, text=True
    ) as client:
        assert any("|FAIL|" in line and message in line for line in client.stderr), settings
        client.kill()


def sasl(mechanism, password):
    login = {"sasl.mechanism": mechanism, "sasl.username": "root", "sasl.password": password}
    return login | {"security.protocol": "sasl_ssl"}


def test_kcat(broker):
    for mechanism in MECHANISMS:
        sent = kcat(broker, sasl(mechanism, "secret"), "-Pt", "private", stdin=mechanism)
        assert sent.returncode == 0, sent.stderr
    anonymous = {"security.protocol": "ssl"}
    certificate = {
        "ssl.certificate.location": broker.certificates / "client.pem",
        "ssl.key.location": broker.certificates / "client-key.pem",
    }
    read = kcat(broker, anonymous | certificate, "-Cet", "private")
    assert tuple(read.stdout.split()) == MECHANISMS, read


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_wrong_password_is_rejected(broker, mechanism):
    assert_rejected(broker, sasl(mechanism, "wrong"), "Authentication failed")


def test_anonymous_client_is_rejected(broker):
    assert_rejected(broker, {"security.protocol": "ssl"}, "Disconnected")


@pytest.mark.parametrize("mechanism", MECHANISMS)
def test_kafka_python(broker, mechanism):
    producer = KafkaProducer(
        bootstrap_servers=broker.address,
        ssl_cafile=f"{broker.certificates}/ca.pem",
        security_protocol="SASL_SSL",
        sasl_mechanism=mechanism,
        sasl_plain_username="root",
        sasl_plain_password="secret",
    )
    with closing(producer):
        assert producer.send(mechanism, b"value").get(TIMEOUT_SECONDS).offset == 0
