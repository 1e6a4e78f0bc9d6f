"""Runs the chart with production values, and then follows the book through a promotion and a restore.

A volume that all pods share stands in for the bucket.
"""

import json
import re
import socket
import ssl
import subprocess
from datetime import UTC, datetime
from http.client import HTTPConnection
from pathlib import Path

import yaml

from deploy.chart import CHART, Chart, Load, assert_rejected, b64, say
from deploy.containers import sh, until
from deploy.kubernetes import api, claimed_volume, secret
from deploy.neighbours import Database, Issuer

VALUES = f"""
history: 5s
users:
  web: {{secret: web, permissions: [--prefix=order]}}
  shop: {{permissions: [--prefix=sql]}}
  oidc:anna: {{permissions: [--prefix=anna]}}
sources:
  shop: {{secret: shop, key: uri}}
oidc: {{issuer: "{Issuer.URL}", inCluster: true}}
archive: {{url: /archive, allowStandby: true}}
monitoring: {{enabled: true, labels: {{release: prometheus}}}}
extraEnv:
  - {{name: OTEL_EXPORTER_OTLP_ENDPOINT, value: "{Issuer.URL}"}}
  - {{name: OTEL_EXPORTER_OTLP_CERTIFICATE, value: /etc/triune/oidc/ca.crt}}
  - {{name: OTEL_TRACES_SAMPLER, value: always_on}}
extraVolumes:
  - {{name: archive, persistentVolumeClaim: {{claimName: archive}}}}
extraVolumeMounts:
  - {{name: archive, mountPath: /archive}}
"""


def check_production(kubelet, triune, postgres):
    directory = kubelet.runtime.directory
    database, issuer = Database(postgres, triune), Issuer(directory)
    prepare(issuer)
    values = directory / "production.yaml"
    values.write_text(VALUES)
    primary = Chart(kubelet)
    primary.helm("install", "-f", values)
    load = Load(primary.hosts, save_ca(primary), secret("triune-root")["password"])

    assert can_put(primary, "order-1", "--user=web:first")
    assert not can_put(primary, "other", "--user=web:first")
    assert can_put(primary, "anna-1", f"--user=anna:{issuer.token('anna')}")
    assert not can_put(primary, "anna-1", f"--user=ben:{issuer.token('ben')}")
    assert issuer.readers == {"system:serviceaccount:default:triune"}
    check_source(primary, database, "sql-1")
    until("traces arrive", lambda: any(b"triune-0" in batch for batch in list(issuer.traces)))
    until("the history is compacted", lambda: "has been compacted" in etcdctl(primary, "get", "x", "--rev=2").stderr)
    check_monitoring(primary)
    say("users, single sign-on, a source, traces, compaction and monitoring work")
    check_upgrade(primary, load)

    archive = claimed_volume(kubelet.runtime, "archive")
    assert can_put(primary, "precious")
    before_mistake = archived_time(triune, archive)
    assert etcdctl(primary, "del", "precious").stdout == "1\n"
    load.stop()

    check_copy(primary, values, before_mistake)
    check_standby(primary, values, load, lambda: sh(triune, "archive", "list", archive), database)
    check_restore(primary, values, before_mistake, database)


def prepare(issuer):
    """Creates what an operator has before the installation."""
    set_secret("web", "password=first")
    set_secret("shop", f"uri={Database.URL}")
    sh("kubectl", "create", "configmap", "kube-root-ca.crt", f"--from-file=ca.crt={issuer.ca}")
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "archive"}, "spec": claim})
    # The Prometheus Operator's kinds, without their schemas.
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    for kind in "PodMonitor", "PrometheusRule":
        group, plural = "monitoring.coreos.com", f"{kind.lower()}s"
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        header = {"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition"}
        apply(header | {"metadata": {"name": f"{plural}.{group}"}, "spec": spec})
    sh("kubectl", "wait", "crd", "--all", "--for=condition=Established")


def check_source(chart, database, key):
    database.run(f"SELECT triune.put('{key}', 'committed')")
    until("the source has applied it", lambda: "committed" in etcdctl(chart, "get", key).stdout)
    assert "db-secret" not in Path(f"/proc/{chart.pod(0).process.pid}/cmdline").read_text()


def check_monitoring(chart):
    """Scrapes a member as the PodMonitor says."""
    group = "apis/monitoring.coreos.com/v1"
    rules = yaml.safe_load(Path("deploy/monitoring/alerts.yml").read_text())
    assert api("prometheusrules/triune", group=group)["spec"] == rules
    monitor = api("podmonitors/triune", group=group)
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    assert selected(chart, monitor["spec"]["selector"]["matchLabels"]) == set(chart.members())

    def read(reference):
        return secret(reference["name"])[reference["key"]]

    [endpoint], pod = monitor["spec"]["podMetricsEndpoints"], chart.pod(0)
    [absent] = api("prometheusrules/triune-absent", group=group)["spec"]["groups"][0]["rules"]
    assert f'job="{endpoint["relabelings"][0]["replacement"]}"' in absent["expr"]
    [port] = [port["containerPort"] for port in pod.container["ports"] if port["name"] == endpoint["port"]]
    tls, login = endpoint["tlsConfig"], endpoint["basicAuth"]
    context, connection = ssl.create_default_context(cadata=read(tls["ca"]["secret"])), HTTPConnection("member")
    plain = socket.create_connection((pod.sandbox.address, port))
    connection.sock = context.wrap_socket(plain, server_hostname=tls["serverName"])
    basic = b64(f"{read(login['username'])}:{read(login['password'])}")
    connection.request("GET", "/metrics", headers={"Authorization": f"Basic {basic}"})
    assert b"triune_groups_leaderless" in connection.getresponse().read()


def check_upgrade(chart, load):
    """Changes a user and opens the cluster to the outside. Clients keep the CA that they have."""
    set_secret("web", "password=second")
    chart.upgrade(
        "--set=users.web.permissions={--prefix=other},external.domain=example.test,external.sourceRanges={10.0.0.0/8}"
    )
    assert can_put(chart, "other", "--user=web:second")
    assert not can_put(chart, "order-1", "--user=web:second")
    assert not can_put(chart, "other", "--user=web:first")

    # This stands in for the load balancers and for ExternalDNS.
    for service in api("services")["items"]:
        if service["spec"]["type"] == "LoadBalancer":
            name = service["metadata"]["annotations"]["external-dns.alpha.kubernetes.io/hostname"]
            pods = selected(chart, service["spec"]["selector"])
            assert len(pods) == (3 if name == "triune.example.test" else 1)
            chart.kubelet.runtime.resolve(name, pods.pop().sandbox.address)
    load.await_progress()
    brokers = sh(*load.kcat("triune.example.test"), "-L")
    slots = sh(*load.redis_cli("triune.example.test"), "-p", 7000, "cluster", "slots")
    assert all(f"triune-{n}.example.test:9092" in brokers for n in range(3)), brokers
    assert ".example.test" in slots, slots
    assert "cluster.local" not in slots, slots
    assert sh(*load.kcat("triune.example.test"), "-C", "-t", "orders", "-c", 1).startswith("order/")
    say("an upgrade changed a password and permissions, and added names for clients outside")


def check_copy(primary, values, time):
    copy = Chart(primary.kubelet, "triune-copy")
    copy.helm("install", "-f", values, "-f", "deploy/helm/copy.yaml", f"--set=restore.from=/archive,restore.at={time}")
    assert "precious" in etcdctl(copy, "get", "precious").stdout
    assert revision(copy) < revision(primary), "the copy's numbers do not jump"
    assert copy.pod(0).execute("triune", "topic", "list") == 0
    assert not re.search("TRIUNE_SOURCE|--archive", json.dumps(copy.pod(0).container))
    copy.uninstall()
    copy.delete_claims()
    say("a copy beside the cluster has the deleted key")


def check_standby(primary, values, load, list_archive, database):
    flags = "-f", values, "--set=standby.url=/archive,rootSecret=triune-root"
    assert_rejected("only `helm install`", "upgrade", primary.name, CHART, *flags)
    standby = Chart(primary.kubelet, "triune-b")
    standby.helm("install", *flags)
    standby.upgrade("--set=podAnnotations.restart=yes")
    assert_rejected("replicas is fixed", "upgrade", standby.name, CHART, "--reuse-values", "--set=replicas=5")
    until("the standby follows", lambda: len(re.findall(r"triune-b-\d is \d s behind", list_archive())) == 3)

    assert standby.pod(0).execute("triune", "promote", "/archive", "--drain") == 0
    standby.upgrade("--set=standby.url=")
    assert not primary.hosts()
    load.ca = save_ca(standby)
    for host in standby.hosts():
        load.verify(host)
    check_source(standby, database, "sql-2")
    say(f"a promoted standby has all {len(load.acknowledged)} acknowledged commits, and reads the source")
    standby.uninstall()


def check_restore(chart, values, time, database):
    flags = "-f", values, f"--set=restore.from=/archive,restore.at={time}"
    assert_rejected("only `helm install`", "upgrade", chart.name, CHART, *flags)
    chart.uninstall()
    assert_rejected("needs new volumes", "install", chart.name, CHART, *flags)
    chart.delete_claims()
    chart.helm("install", *flags)
    assert "precious" in etcdctl(chart, "get", "precious").stdout
    assert can_put(chart, "later")

    restarted = chart.pod(0)
    sh("kubectl", "delete", "pod", restarted.name)
    until("a restart keeps the data", lambda: restarted not in chart.members() and len(chart.hosts()) == 3)
    chart.upgrade("--set=restore.from=,restore.at=")
    chart.lose_volumes(0)
    until("a member with a new volume joins", lambda: len(chart.hosts()) == 3)
    assert "later" in etcdctl(chart, "get", "later").stdout

    assert not etcdctl(chart, "get", "sql-2").stdout
    assert chart.pod(0).execute("triune", "source", "resume", "shop") == 0
    check_source(chart, database, "sql-3")
    assert "committed" in etcdctl(chart, "get", "sql-2").stdout
    say(f"restored to {time}, and the source applied what came after")


def archived_time(triune, archive):
    """Waits until all that has happened can be restored, and returns that time."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")

    def reached():
        ends = re.findall(r"restore .* to (\S+)", sh(triune, "archive", "list", archive))
        return ends and ends[-1] > now and ends[-1]

    return until("the archive has caught up", reached)


def etcdctl(chart, *arguments):
    """Runs as root, unless the arguments name another user."""
    options = f"--endpoints={chart.pod(0).host}:2379 --cacert={save_ca(chart)} --command-timeout=60s --dial-timeout=60s"
    root = f"--user=root:{secret('triune-root')['password']}"
    return subprocess.run(["etcdctl", *options.split(), root, *arguments], capture_output=True, text=True)


def revision(chart):
    return json.loads(etcdctl(chart, "get", "x", "--write-out=json").stdout)["header"]["revision"]


def can_put(chart, key, *login):
    done = etcdctl(chart, "put", key, "value", *login)
    assert done.returncode == 0 or re.search("permission denied|authentication failed|no role", done.stderr), (
        done.stderr
    )
    return done.returncode == 0


def save_ca(chart):
    """Saves it only once, because a client keeps its CA."""
    path = chart.directory / f"{chart.name}-ca.pem"
    if not path.exists():
        path.write_text(secret(f"{chart.name}-tls")["ca.crt"])
    return path


def selected(chart, labels):
    selector = ",".join(f"{name}={value}" for name, value in labels.items())
    return {chart.kubelet.pods[pod["metadata"]["name"]] for pod in api(f"pods?labelSelector={selector}")["items"]}


def set_secret(name, pair):
    key, value = pair.split("=", 1)
    apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": {key: value}})


def apply(manifest):
    sh("kubectl", "apply", "-f", "-", input=json.dumps(manifest))
