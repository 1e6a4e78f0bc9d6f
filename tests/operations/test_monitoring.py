"""Checks deploy/monitoring against a real Prometheus that scrapes two clusters.

The job `triune` has default settings, a PostgreSQL source and a light load. The job `triune-shop` is idle, and has
two data groups, TLS, users and an issuer. Its user and its scrape configuration are those that
docs/operating/monitoring.md prints.

Most alerts wait for minutes before they fire. So a healthy cluster must not even have a pending alert, and most faults
end when their alert is pending.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import time
import urllib.parse
import urllib.request
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from support import HOST, ROOT, install
from support.cluster import MEMBERS, background

pytestmark = pytest.mark.long

FILES = ROOT / "deploy/monitoring"
PAGE = "docs/operating/monitoring.md"
SCRAPE_SECONDS = 2
# Longer than the minute that TriuneMemberBehind looks back.
HEALTHY_SECONDS = 80


def run(*command, input="", **options):
    done = subprocess.run(command, input=input, capture_output=True, text=True, timeout=60, **options)
    assert done.returncode == 0, f"{command} failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def printed(language):
    """The page's only code block in this language."""
    [block] = re.findall(f"```{language}\n(.*?)```", (ROOT / PAGE).read_text(), re.DOTALL)
    return block


def selectors(expression):
    """Each metric in it, with its matchers. One without data can hide behind `or`, `unless` or a comparison."""
    without_label_lists = re.sub(r"\b(by|on|group_left) \(.*?\)", "", expression)
    words = re.findall(r"\b([a-z]\w+\b(?:\{.*?\})?)(?!\s*\()", without_label_lists)
    return set(words) - {"and", "or", "unless", "bool", "offset"}


class Prometheus:
    """Runs in the directory of the secure cluster, which has the CA and the password."""

    def __init__(self, plain, secure):
        self.plain, self.secure, self.address = plain, secure, f"{HOST}:{next(secure.free_ports)}"
        shutil.copy(FILES / "alerts.yml", secure.directory)
        self.configure(MEMBERS)
        flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=samples", f"--web.listen-address={self.address}"]
        self.process = secure.spawn("prometheus", ["prometheus", *flags], cwd=secure.directory)
        self.until("all targets are up", lambda: len(self.query("up == 1")) == 2 * len(MEMBERS))

    def configure(self, plain_members):
        config = re.sub("targets: .*", f"targets: {self.secure.addresses('admin')}", printed("yaml"))
        targets = [self.plain.addresses("etcd")[member] for member in plain_members]
        config += f"  - {json.dumps({'job_name': 'triune', 'static_configs': [{'targets': targets}]})}\n"
        config += f"global: {{scrape_interval: {SCRAPE_SECONDS}s, evaluation_interval: {SCRAPE_SECONDS}s}}\n"
        (self.secure.directory / "prometheus.yml").write_text(config)

    def scrape_only(self, plain_members):
        self.configure(plain_members)
        self.process.send_signal(signal.SIGHUP)

    def get(self, path, **parameters):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(
            f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}", timeout=30
        ) as reply:
            return json.load(reply)["data"]

    def query(self, expression):
        return [series for series in self.get("query", query=expression)["result"] if series["value"][1] != "NaN"]

    def rules(self):
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def until(self, what, condition):
        def attempt():
            with suppress(OSError):
                return condition()

        self.secure.until(what, attempt)

    def expect(self, *expected, state=None):
        """Waits until exactly these pairs of an alert and a job are pending or firing, and one has this state."""
        alerts = []

        def matches():
            alerts[:] = self.get("alerts")["alerts"]
            active = {(alert["labels"]["alertname"], alert["labels"]["job"]) for alert in alerts}
            return active == set(expected) and state in [None, *(alert["state"] for alert in alerts)]

        try:
            self.until(f"the alerts are {expected}", matches)
        finally:
            for alert in alerts:
                print(f"  {alert['state']} {alert['labels']['alertname']}: {alert['annotations']['summary']}")
        for summary in (alert["annotations"]["summary"] for alert in alerts):
            assert not re.search(r"<|  |^ | \.", summary), f"a label is missing in: {summary}"


class EmptyKeySet(BaseHTTPRequestHandler):
    """Stands in for an issuer, so that the members have the metrics of single sign-on."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b'{"keys": []}')

    def log_message(self, *_):
        pass


def start_secure(cluster):
    def new_certificate(name, *options):
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-keyout", f"{name}-key.pem"]
        run(
            "openssl",
            "req",
            "-x509",
            *key,
            "-subj",
            f"/CN={name}",
            "-out",
            f"{name}.pem",
            *options,
            cwd=cluster.directory,
        )

    new_certificate("ca")
    extensions = ["-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName=IP:{HOST},DNS:triune-member"]
    new_certificate("member", "-CA", "ca.pem", "-CAkey", "ca-key.pem", *extensions)
    (cluster.directory / "root-password").write_text("secret")
    cluster.flags += ["--tls-ca=ca.pem", "--tls-cert=member.pem", "--tls-key=member-key.pem"]
    cluster.flags += ["--root-password-file=root-password"]
    issuer = ThreadingHTTPServer((HOST, next(cluster.free_ports)), EmptyKeySet)
    background(issuer.serve_forever)
    cluster.flags += [
        "--oidc-issuer=test",
        "--oidc-audience=triune",
        f"--oidc-jwks-url=http://{HOST}:{issuer.server_port}",
    ]
    for member in MEMBERS:
        cluster.start(member, cwd=cluster.directory)
    login = {
        "ETCDCTL_ENDPOINTS": cluster.addresses("etcd")[0],
        "ETCDCTL_CACERT": "ca.pem",
        "ETCDCTL_USER": "root:secret",
    }
    login |= {name.replace("ETCDCTL", "TRIUNE"): value for name, value in login.items()}
    path = {"PATH": f"{Path(cluster.binary).resolve().parent}:{os.environ['PATH']}"}
    options = {"cwd": cluster.directory, "env": os.environ | login | path}
    health = ["etcdctl", "endpoint", "health"]
    cluster.until("root can log in", lambda: subprocess.run(health, capture_output=True, **options).returncode == 0)
    run("bash", "-ec", printed("sh"), **options)
    run(cluster.binary, "group", "add", "2", **options)


def load(cluster, postgres):
    """One round of calls to each store, across the stores, and through the source."""
    etcdctl, number = ["etcdctl", f"--endpoints={cluster.addresses('etcd')[0]}"], time.monotonic_ns()
    run(*etcdctl, "txn", input="\nput order paid\nput .triune/cache/0/order paid\nput .triune/mq/orders//1 paid\n\n\n")
    commands = f"GET order\nMULTI\nTXN.ONCE {number} 60\nKV.PUT order new\nMQ.PRODUCE orders 1 new\nEXEC\n"
    run("redis-cli", "-p", str(cluster.ports[1]["redis"]), input=commands)
    run("kcat", "-P", "-b", cluster.addresses("kafka")[2], "-t", "orders", input="sent\n")
    postgres.sql("SELECT triune.invalidate(0, 'order'), triune.publish('orders', '1', 'shipped')")


def check_health(prometheus, cluster, postgres):
    load(cluster, postgres)
    # Kafka errors have no series before the first one.
    run("kcat", "-L", "-b", cluster.addresses("kafka")[0], "-t", "an invalid name")
    cluster.spawn("consumer", ["kcat", "-b", cluster.addresses("kafka")[0], "-G", "billing", "orders"])
    prometheus.expect()
    began, last_round = time.time(), 0

    def has_enough_samples():
        nonlocal last_round
        if time.monotonic() > last_round + 1:
            last_round = time.monotonic()
            load(cluster, postgres)
        return time.time() > began + HEALTHY_SECONDS and prometheus.query("kafka_consumergroup_lag_sum")

    cluster.until("there are enough samples", has_enough_samples)
    cluster.stop("consumer")
    alerts = prometheus.query(f"count_over_time(ALERTS[{HEALTHY_SECONDS - SCRAPE_SECONDS}s])")
    assert not alerts, f"healthy clusters had alerts: {alerts}"
    print(f"ok: no alert was pending for {HEALTHY_SECONDS} s")


def check_rules(prometheus):
    page, tests = (ROOT / PAGE).read_text(), (FILES / "alerts.test.yml").read_text()
    rules = prometheus.rules()
    assert [rule["name"] for rule in rules] == re.findall(r"^### (Triune\w+)", page, re.MULTILINE), f"{PAGE} has others"
    for rule in rules:
        name = rule["name"]
        assert rule["health"] == "ok", rule
        assert rule["annotations"]["runbook"] == f"{PAGE}#{name.lower()}", rule
        assert f"### {name}\n\n*{rule['labels']['severity'].title()}.*" in page, f"{PAGE} gives {name} another severity"
        assert f'alertname="{name}"' in tests, f"no test fires {name}"
    for selector in set().union(selectors(printed("promql")), *(selectors(rule["query"]) for rule in rules)):
        assert prometheus.query(selector), f"a rule needs {selector}, which has no data"
    print(f"ok: all metrics of {len(rules)} rules have data")


def check_dashboard(prometheus):
    dashboard = json.loads((FILES / "dashboard.json").read_text())
    [variable] = [variable for variable in dashboard["templating"]["list"] if variable["type"] == "query"]
    metric, label = re.fullmatch(r"label_values\((\w+), (\w+)\)", variable["query"]).groups()
    assert prometheus.get(f"label/{label}/values", **{"match[]": metric}) == ["triune", "triune-shop"]
    targets = [(panel["title"], target) for panel in dashboard["panels"] for target in panel.get("targets", [])]
    for title, target in targets:
        # Only the second cluster has an archive.
        job = "triune-shop" if "triune_archive_" in target["expr"] else "triune"
        expression = target["expr"].replace("$job", job).replace("$__rate_interval", f"{HEALTHY_SECONDS}s")
        for selector in selectors(expression):
            assert f"{{job='{job}'" in selector, f"{title}: {selector} mixes the clusters"
            assert prometheus.query(selector), f"{title}: {selector} has no data"
        found = prometheus.query(expression)
        assert found, f"{title}: {expression} has no data"
        labels = re.findall(r"{{(\w+)}}", target.get("legendFormat", ""))
        legends = {tuple(series["metric"].get(label) for label in labels) for series in found}
        assert len(legends) == len(found), f"{title}: the legend does not fit {found}"
        assert all(map(all, legends)), f"{title}: the legend does not fit {found}"
    print(f"ok: all {len(targets)} queries of the dashboard have data")


def check_faults(prometheus, plain, secure, postgres):
    print("a member is not a target")
    prometheus.scrape_only(MEMBERS[1:])
    prometheus.expect(("TriuneMemberMissing", "triune"))
    prometheus.scrape_only(MEMBERS)
    prometheus.expect()

    print("a member is partitioned, and a certificate is truncated")
    victim = (plain.leader() + 1) % len(MEMBERS)
    plain.network.cut([link for other in MEMBERS for link in [(victim, other), (other, victim)]])
    certificate = secure.directory / "member.pem"
    text = certificate.read_text()
    certificate.write_text(text[:100])
    prometheus.expect(("TriuneMemberBehind", "triune"), ("TriuneCertificateUnusable", "triune-shop"))
    plain.network.heal(reset=True)
    certificate.write_text(text)
    prometheus.expect()

    print("the database is down")
    postgres.kill(postgres.ports[0])
    prometheus.expect(("TriuneSourceStalled", "triune"))
    postgres.start(postgres.ports[0])
    prometheus.expect()

    for cluster, job, state in (plain, "triune", "firing"), (secure, "triune-shop", "pending"):
        print(f"the majority of {job} is killed")
        cluster.stop("m0")
        prometheus.expect(("TriuneMemberDown", job))
        cluster.stop("m1")
        prometheus.expect(("TriuneMemberDown", job), ("TriuneNoLeader", job), state=state)
        cluster.start(0, cwd=cluster.directory)
        cluster.start(1, cwd=cluster.directory)
        prometheus.expect()

    print("a SQL transaction is rejected")
    postgres.sql("SELECT triune.publish('orders', '1', 'lost', partition => 999)")
    prometheus.expect(("TriuneSourceRejections", "triune"), state="firing")


@pytest.fixture(scope="module", autouse=True)
def _prometheus():
    install.programs("prometheus", "promtool")


def test_rules_are_valid():
    run("promtool", "check", "rules", FILES / "alerts.yml")


def test_rules_pass_their_unit_tests():
    run("promtool", "test", "rules", FILES / "alerts.test.yml")


def test_alerts_and_dashboard(new_cluster, postgres):
    plain = new_cluster()
    plain.add_source(postgres)
    plain.start_all()
    secure = new_cluster(proxied=False)
    standby = new_cluster(proxied=False, size=1)
    archive = secure.directory / "archive"
    archive.mkdir()
    secure.flags += [f"--archive={archive}", "--archive-allow-standby"]
    start_secure(secure)
    standby.start(0, f"--standby={archive}")
    prometheus = Prometheus(plain, secure)
    check_health(prometheus, plain, postgres)
    check_rules(prometheus)
    check_dashboard(prometheus)
    check_faults(prometheus, plain, secure, postgres)
