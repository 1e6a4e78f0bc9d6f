"""Logs stock Kafka clients in to `triune dev --tls`, with each SASL mechanism and with a certificate.

Usage: logins.py CLIENT=DIRECTORY...    It always runs kcat, and kafka-python if that is among the clients.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from cluster import free_offset

TRIUNE = os.environ["TRIUNE"]
HOMES = dict(argument.split("=", 1) for argument in sys.argv[1:])
OFFSET = free_offset()
BROKER = f"127.0.0.1:{9092 + OFFSET}"
MECHANISMS = "PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"


def kcat_command(tls, settings, *arguments):
    flags = [f"-X{key}={value}" for key, value in (settings | {"ssl.ca.location": tls / "ca.pem"}).items()]
    return ["kcat", "-b", BROKER, *flags, *arguments]


def kcat(*arguments, stdin=""):
    return subprocess.run(kcat_command(*arguments), input=stdin, capture_output=True, text=True, timeout=120)


def assert_refused(tls, settings, message):
    with subprocess.Popen(
        kcat_command(tls, settings, "-Lm60", "-dbroker"), stderr=subprocess.PIPE, text=True
    ) as client:
        assert any("|FAIL|" in line and message in line for line in client.stderr), settings
        client.kill()


def sasl(mechanism, password):
    login = {"sasl.mechanism": mechanism, "sasl.username": "root", "sasl.password": password}
    return login | {"security.protocol": "sasl_ssl"}


def kcat_logs_in_with_each_mechanism_and_with_a_certificate(tls):
    for mechanism in MECHANISMS:
        sent = kcat(tls, sasl(mechanism, "secret"), "-Pt", "private", stdin=mechanism)
        assert sent.returncode == 0, sent.stderr
        assert_refused(tls, sasl(mechanism, "wrong"), "Authentication failed")
    anonymous = {"security.protocol": "ssl"}
    certificate = {"ssl.certificate.location": tls / "client.pem", "ssl.key.location": tls / "client-key.pem"}
    read = kcat(tls, anonymous | certificate, "-Cet", "private")
    assert tuple(read.stdout.split()) == MECHANISMS, read
    assert_refused(tls, anonymous, "Disconnected")


def kafka_python_logs_in_with_each_mechanism(tls):
    sys.path.insert(0, HOMES["kafka-python"])
    from kafka import KafkaProducer

    login = {"security_protocol": "SASL_SSL", "sasl_plain_username": "root", "sasl_plain_password": "secret"}
    for offset, name in enumerate(MECHANISMS):
        producer = KafkaProducer(bootstrap_servers=BROKER, ssl_cafile=f"{tls}/ca.pem", sasl_mechanism=name, **login)
        assert producer.send("python", b"value").get(120).offset == offset
        producer.close()


with tempfile.TemporaryDirectory(prefix="triune-logins-") as work:
    Path(work, "password").write_text("secret")
    flags = [f"--data-dir={work}/dev", f"--port-offset={OFFSET}", f"--root-password-file={work}/password"]
    command = [TRIUNE, "dev", "--listeners=etcd,kafka", "--tls", "--tls-client-auth=optional", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env={}) as server:
        try:
            assert server.stdout.readline(), "triune dev did not start"
            kcat_logs_in_with_each_mechanism_and_with_a_certificate(Path(work, "dev/tls"))
            if "kafka-python" in HOMES:
                kafka_python_logs_in_with_each_mechanism(Path(work, "dev/tls"))
        finally:
            server.kill()
print("passed: logins")
