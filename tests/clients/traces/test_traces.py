"""Usage: scenario.py DIRECTORY

Runs instrumented applications, and checks the traces that a collector gets. `scripts/traces` runs it.
Triune exports in each of four ways in turn: HTTP or gRPC, and plain or with mutual TLS and compression.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

from cluster import HOST, PATIENCE_SECONDS, Cluster
from postgres import Postgres

HOME = Path(sys.argv[1])
PROGRAMS = Path(__file__).parent
STAGES = {"wait", "sync", "replicate", "apply"}
# The first span of each of Python's traces, with Triune's span in it.
PYTHON_TRACES = {
    "tracked_table": "source commit",
    "sql_function": "source commit",
    "redis_transaction": "redis exec",
    "etcd_transaction": "etcd Txn",
    "kafka_producer": "kafka Produce",
}


def run(*command, **options):
    result = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, **options)
    assert result.returncode == 0, f"{command} failed:\n{result.stdout[-1000:]}{result.stderr[-4000:]}"
    return result.stdout


def certificate(directory):
    """Makes a CA, and one certificate for both ends. Returns the paths of the CA, the certificate and its key."""
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    run(*new, "-subj", "/CN=ca", "-out", "ca.pem", "-keyout", "ca.key", cwd=directory)
    signed = ["-CA", "ca.pem", "-CAkey", "ca.key", "-out", "cert.pem", "-keyout", "cert.key"]
    extensions = ["-addext", f"subjectAltName=IP:{HOST}", "-addext", "basicConstraints=critical,CA:FALSE"]
    run(*new, "-subj", "/CN=both", *signed, *extensions, cwd=directory)
    return [str(directory / name) for name in ("ca.pem", "cert.pem", "cert.key")]


def start_receiver(cluster, name, protocol, tls=None):
    """Returns its address."""
    address = f"{HOST}:{next(cluster.free_ports)}"
    server = {"endpoint": address} | ({"tls": tls} if tls else {})
    cluster.spawn(name, [HOME / "go/receiver", json.dumps({"protocols": {protocol: server}})])
    cluster.until(f"{name} listens", lambda: "ready" in cluster.log(name))
    return address


def export_variables(cluster, protocol, has_tls):
    """Starts the receiver of Triune's spans, and returns the variables that name it."""
    options = {"PROTOCOL": "grpc" if protocol == "grpc" else "http/protobuf"}
    if has_tls:
        ca, cert, key = certificate(cluster.directory)
        address = start_receiver(
            cluster, "of-triune", protocol, {"cert_file": cert, "key_file": key, "client_ca_file": ca}
        )
        options |= {"CERTIFICATE": ca, "CLIENT_CERTIFICATE": cert, "CLIENT_KEY": key, "COMPRESSION": "gzip"}
    else:
        address = start_receiver(cluster, "of-triune", protocol)
    options["ENDPOINT"] = f"http{'s' * has_tls}://{address}"
    return {f"OTEL_EXPORTER_OTLP_{name}": value for name, value in options.items()} | {"OTEL_BSP_SCHEDULE_DELAY": "100"}


def spans(cluster):
    texts = [(cluster.directory / f"{name}.out").read_text() for name in ("of-triune", "of-clients")]
    # The last line may be incomplete.
    return [json.loads(line) for text in texts for line in text.split("\n")[:-1]]


def check_trace(cluster, caller, name, records=1):
    """Checks that the span `caller` has Triune's span as a child, and a consumer's for each of its records."""

    def children(parent):
        return [span for span in spans(cluster) if (span["trace"], span["parent"]) == (parent["trace"], parent["id"])]

    cluster.until(f"{name} is below {caller['name']}", lambda: any(span["name"] == name for span in children(caller)))
    own = [span for span in children(caller) if span["name"] == name]
    consumers = [span for span in children(caller) if span["kind"] == "Consumer"]
    assert len(own) <= len(consumers) == records, (own, consumers)
    for span in own:
        stages = sorted(children(span), key=lambda stage: stage["start"])
        assert span["resource"]["service.name"] == "triune", span
        assert {"apply"} < {stage["name"] for stage in stages} <= STAGES, stages
        assert (stages[0]["start"], stages[-1]["end"]) == (span["start"], span["end"]), stages
        assert caller["start"] < span["start"] < consumers[-1]["start"], (caller, span, consumers)
    print(f"  {caller['name']} > {name} ({', '.join(stage['name'] for stage in stages)}) and {consumers[0]['name']}")


def check_python(cluster, postgres, variables):
    addresses = [cluster.addresses(port)[0] for port in ("redis", "etcd", "kafka")]
    run(
        sys.executable,
        PROGRAMS / "with_python.py",
        postgres.url,
        *addresses,
        env=variables | {"OTEL_SERVICE_NAME": "python"},
    )
    for first, name in PYTHON_TRACES.items():
        [root] = [span for span in spans(cluster) if span["name"] == first]
        # A Redis client has no span of its own here, so the application's is the caller.
        [caller] = [
            span for span in spans(cluster) if span["parent"] == root["id"] and span["kind"] in ("Client", "Producer")
        ] or [root]
        check_trace(cluster, caller, name)


def check_java(cluster, postgres, variables):
    options = [
        f"-javaagent:{HOME}/agent/opentelemetry-javaagent.jar",
        "-XX:TieredStopAtLevel=1",
        "-Dotel.service.name=java",
        "-Dotel.metrics.exporter=none",
        "-Dotel.logs.exporter=none",
        "-Dotel.instrumentation.methods.include=WithJava[placeOrder]",
        "-Dotel.instrumentation.jdbc.experimental.sqlcommenter.enabled=true",
    ]
    url = f"jdbc:postgresql://{HOST}:{postgres.ports[0]}/postgres?user=postgres"
    run(
        "java",
        *options,
        "-cp",
        f"{HOME}/jars:{HOME}/jars/*",
        "WithJava",
        url,
        cluster.addresses("kafka")[0],
        env=variables,
    )
    own = [span for span in spans(cluster) if span["resource"]["service.name"] == "java"]
    [root] = [span for span in own if span["name"] == "WithJava.placeOrder"]
    statements = [span["name"].split()[0] for span in own if span["parent"] == root["id"] and span["kind"] == "Client"]
    assert statements == ["INSERT", "SELECT"], own
    # Inside a span, the agent's comment names that span, and not the statement's.
    check_trace(cluster, root, "source commit", records=2)


def check(protocol, has_tls, languages):
    print(f"{protocol}{' with TLS' * has_tls}")
    with Cluster(proxied=False) as cluster, Postgres([next(cluster.free_ports)], ["fsync = off"]) as postgres:
        postgres.sql(run(cluster.binary, "source", "sql", "postgres"))
        cluster.flags.append(f"--source=shop={postgres.url}")
        cluster.env = export_variables(cluster, protocol, has_tls)
        variables = os.environ | {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{start_receiver(cluster, 'of-clients', 'http')}"
        }
        cluster.start_all()
        for language, check_language in languages.items():
            run(
                cluster.binary,
                "topic",
                "create",
                language,
                "--partitions=1",
                f"--endpoints={cluster.addresses('etcd')[0]}",
            )
            postgres.sql(f"""CREATE TABLE {language}_orders (id int PRIMARY KEY);
                SELECT triune.track('{language}_orders', '{language}', backfill => false)""")
            check_language(cluster, postgres, variables)


if __name__ == "__main__":
    check("http", False, {"python": check_python, "java": check_java})
    for protocol, has_tls in [("http", True), ("grpc", False), ("grpc", True)]:
        check(protocol, has_tls, {"python": check_python})
