"""Checks a release archive as its user would: the unit, the image, the compose file and the chart."""

import base64
import itertools
import json
import os
import shlex
import shutil
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path

import yaml
from containers import Runtime, Sandbox, sh, until
from kubernetes import Kubelet, api, or_exit, passes, secret, start_control_plane


def main(archive):
    for name in [name for name in os.environ if name.lower().endswith("_proxy") or name.startswith("TRIUNE_")]:
        del os.environ[name]
    directory = Path(tempfile.mkdtemp(prefix="triune-deploy-"))
    print(f"after a failure, the logs are in {directory}", flush=True)
    sh("sha256sum", "--check", f"{archive}.sha256", cwd=archive.parent)
    sh("tar", "-xf", archive, "-C", directory)
    release = directory / archive.name.removesuffix(".tar.gz")
    os.chdir(release)
    check_files(directory, release)
    runtime = Runtime(directory, release)
    assert not runtime.user.startswith(("0", "root"))
    check_late_name(runtime)
    check_compose(runtime)
    start_control_plane(directory, release / "triune")
    check_chart(Chart(Kubelet(runtime), directory))
    shutil.rmtree(directory, ignore_errors=True)


def check_files(directory, release):
    unit = directory / "triune.service"
    unit.write_text(Path("deploy/triune.service").read_text().replace("/usr/local/bin", str(release)))
    assert not sh("sh", "-c", f"systemd-analyze verify {unit} 2>&1")
    sh("helm", "lint", "--strict", CHART)
    other = "replicas=5,tlsSecret=a,rootSecret=b,listenHost=::,storage.className=c,extraArgs={-d},extraEnv[0].name=E"
    other += ",bucket.url=s3://a/b,bucket.endpoint=http://c:9000,bucket.region=d,bucket.secret=e"
    for values in "replicas=1", "replicas=6", "replicas=7,dataGroups=24,zones=true", other:
        (directory / "chart.yaml").write_text(sh("helm", "template", "shop", CHART, "--set", values))
        sh("kubernetes-validate", "--strict", directory / "chart.yaml", "deploy/helm/recover.yaml")
    say("the unit and the chart are valid")


def check_late_name(runtime):
    sandbox, log = Sandbox(runtime, "late"), runtime.directory / "late.log"
    arguments = "start --name=late --listen-host=late.internal --insecure".split()
    process = sandbox.start(arguments, {}, {"/data": runtime.volume("late")})
    until("it waits for its name", lambda: "waiting for DNS" in log.read_text())
    runtime.resolve("late.internal", sandbox.address)
    until("it serves", lambda: passes("http://late.internal:8379/readyz"))
    process.terminate()
    assert process.wait() == 0
    say("a member waits until its name is in DNS")


def check_compose(runtime):
    services = yaml.safe_load(sh("docker-compose", "-f", "deploy/compose.yaml", "config"))["services"]
    members = []
    for name, service in services.items():
        # A named volume begins as a copy of the image's directory.
        volume = runtime.directory / f"compose-{name}"
        sh("cp", "-a", runtime.root / "data", volume)
        sandbox = Sandbox(runtime, name, name)
        members.append(
            (sandbox, sandbox.start(shlex.split(service["command"]), service["environment"], {"/data": volume}))
        )
    for (sandbox, _), service in zip(members, services.values()):
        until("it is healthy", lambda: sandbox.start([], {}, {}, service["healthcheck"]["test"][1:]).wait() == 0)
    load = Load(lambda: list(services))
    load.stop()
    load.verify("m1")
    for sandbox, process in members:
        process.terminate()
        assert process.wait() == 0
    say(f"the image serves all three protocols as the compose file runs it: {len(load.acknowledged)} commits")


def check_chart(chart):
    chart.helm("install", "--set=replicas=1")
    (chart.directory / "ca.pem").write_text(secret("triune-tls")["ca.crt"])
    load = Load(chart.hosts, chart.directory / "ca.pem", secret("triune-root")["password"])

    def settled(step, count):
        until(f"{count} members vote", lambda: len(chart.hosts()) == count == len(chart.kubelet.pods))
        members = json.loads(load.etcdctl(chart.hosts()[0], "member", "list", "-w", "json"))["members"]
        assert sorted(member["name"] for member in members) == [f"triune-{n}" for n in range(count)], members
        load.await_progress()
        say(f"{step}: {len(load.acknowledged)} commits acknowledged, {load.failures} calls failed")

    settled("installed with one member", 1)
    first = chart.pod(0)
    assert first.execute("triune", "member", "list") == 0
    for count in 3, 5, 3:
        chart.upgrade(f"--set=replicas={count}")
        settled(f"scaled to {count}", count)
    assert chart.pod(0) is first and first.starts == 1, "scaling restarts no member"
    budget = "poddisruptionbudgets/triune"
    until("one pod may be evicted", lambda: api(budget, group="apis/policy/v1")["status"]["disruptionsAllowed"] == 1)

    chart.lose_volumes(0)
    settled("the founder lost its volume", 3)
    chart.helm("rollback")
    settled("rolled back to 5, onto the volumes of removed members", 5)
    chart.pod(3).lose_machine()
    until("it is not ready", lambda: len(chart.hosts()) == 4)
    restart = ["helm", "upgrade", "triune", CHART, "--reuse-values", "--set=podAnnotations.restart=early", "--timeout=20s"]
    assert subprocess.run(restart, capture_output=True).returncode and chart.pod(4).starts == 1
    assert "triune-3; nothing was changed" in "".join(log.read_text() for log in chart.directory.glob("*before-upgrade*.log"))
    chart.upgrade("--set=replicas=3")
    settled("scaled to 3 while a surplus member was down", 3)
    chart.upgrade("--set=replicas=4")
    settled("scaled to 4, onto a volume that has not heard of its removal", 4)
    before = set(chart.kubelet.pods.values())
    chart.upgrade("--set=replicas=3", "--set=podAnnotations.restart=yes")
    settled("scaled to 3 and restarted", 3)
    assert before.isdisjoint(chart.kubelet.pods.values())
    load.stop()
    for host in chart.hosts():
        load.verify(host)
    say(f"all three stores of each member have all {len(load.acknowledged)} acknowledged commits")

    chart.lose_volumes(0, 2)
    until("the log says so", lambda: "the majority is lost" in (chart.directory / "triune-1.log").read_text())
    chart.upgrade("--set=stopped=true")
    until("the pods have stopped", lambda: not chart.kubelet.pods)
    sh("kubectl", "apply", "-f", "deploy/helm/recover.yaml")
    sh("kubectl", "wait", "pod/triune-recover", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=5m")
    sh("kubectl", "delete", "pod/triune-recover")
    sh("kubectl", "delete", "pvc", "data-triune-0", "data-triune-2")
    sh("helm", "upgrade", "triune", CHART, "--reuse-values", "--no-hooks", "--set=stopped=false")
    chart.upgrade()
    until("three members vote", lambda: len(chart.hosts()) == 3)
    load.verify(chart.pod(2).host)
    say("recovered from the loss of two volumes")

    sh("helm", "uninstall", "triune", "--wait")
    until("the pods have stopped", lambda: not chart.kubelet.pods)
    chart.helm("install")
    load.verify(chart.pod(0).host)
    say("installed again onto the same volumes")
    chart.upgrade("--set=dataGroups=8")
    check_data_groups(chart, 6, 4)

    sh("helm", "uninstall", "triune", "--wait")
    until("the pods have stopped", lambda: not chart.kubelet.pods)
    sh("kubectl", "delete", "pvc", "--all")
    chart.helm("install", "--set=replicas=6,dataGroups=8")
    check_data_groups(chart, 3)


def check_data_groups(chart, *counts):
    """Scales to each count. The topic is new, so it is in a data group."""
    (chart.directory / "ca.pem").write_text(secret("triune-tls")["ca.crt"])
    assert chart.pod(0).execute("triune", "group", "list", "--wait") == 0
    assert chart.pod(0).execute("triune", "topic", "create", "invoices", "--partitions=8") == 0
    load = Load(chart.hosts, chart.directory / "ca.pem", secret("triune-root")["password"], "invoice")
    for count in counts:
        load.await_progress()
        chart.upgrade(f"--set=replicas={count}")
        until(f"{count} members serve", lambda: len(chart.hosts()) == count == len(chart.kubelet.pods))
        assert chart.pod(0).execute("triune", "group", "list", "--wait") == 0
    load.stop()
    for host in chart.hosts():
        load.verify(host)
    say(f"scaled to {counts} with data groups: {len(load.acknowledged)} commits present, {load.failures} calls failed")


class Chart:
    def __init__(self, kubelet, directory):
        self.kubelet, self.directory = kubelet, directory

    def helm(self, action, *flags):
        sh("helm", action, "triune", *([] if action == "rollback" else [CHART]), "--wait", *flags)

    def upgrade(self, *flags):
        self.helm("upgrade", "--reuse-values", *flags)

    def pod(self, number):
        return self.kubelet.pods[f"triune-{number}"]

    def hosts(self):
        """The members that the Service would send clients to."""
        return [pod.host for pod in list(self.kubelet.pods.values()) if pod.host and pod.is_ready]

    def lose_volumes(self, *numbers):
        pods = [self.pod(number) for number in numbers]
        for pod in pods:
            pod.lose_machine()
        sh("kubectl", "delete", "pvc", *(f"data-{pod.name}" for pod in pods), "--wait=false")
        sh("kubectl", "delete", "pod", *(pod.name for pod in pods), "--wait=false")
        until("the pods are replaced", lambda: all(self.kubelet.pods.get(pod.name, pod) is not pod for pod in pods))


class Load:
    """Writers that each commit numbered keys to all three stores. A failed commit is not repeated."""

    def __init__(self, hosts, ca=None, password=None, noun="order"):
        self.hosts, self.ca, self.password, self.noun = hosts, ca, password, noun
        self.acknowledged, self.failures, self.numbers, self.stopping = set(), 0, itertools.count(), threading.Event()
        self.writers = [threading.Thread(target=or_exit, args=[self._write], daemon=True) for _ in range(3)]
        for writer in self.writers:
            writer.start()

    def await_progress(self):
        before = len(self.acknowledged)
        until("commits succeed", lambda: len(self.acknowledged) > before + 100)

    def stop(self):
        self.await_progress()
        self.stopping.set()
        for writer in self.writers:
            writer.join()

    def etcdctl(self, host, *arguments):
        login = [f"--cacert={self.ca}", f"--user=root:{self.password}"] if self.ca else []
        return sh(
            "etcdctl", f"--endpoints={host}:2379", "--command-timeout=60s", "--dial-timeout=60s", *login, *arguments
        )

    def verify(self, host):
        """Reads the keys back with a stock client for each store."""
        redis, kafka = ["redis-cli", "-h", host], ["kcat", "-b", host, "-m", 60]
        if self.ca:
            redis += ["--tls", "--cacert", self.ca, "--user", "root", "--pass", self.password]
            settings = "security.protocol=sasl_ssl", f"ssl.ca.location={self.ca}", "sasl.mechanism=SCRAM-SHA-256"
            kafka += [f"-X{setting}" for setting in (*settings, "sasl.username=root", f"sasl.password={self.password}")]
        keys = sorted(self.etcdctl(host, "get", "--prefix", f"{self.noun}/", "--keys-only").split())
        assert not (lost := self.acknowledged - set(keys)), f"{host} lost {len(lost)} commits, such as {min(lost)}"
        assert sorted(sh(*redis, "keys", f"{self.noun}/*").split()) == keys, f"the cache of {host} differs"
        assert sorted(sh(*kafka, "-C", "-t", f"{self.noun}s", "-e", "-q").split()) == keys, f"the queue of {host} differs"

    def _write(self):
        while not self.stopping.wait(0.1):
            if hosts := self.hosts():
                try:
                    self._write_to(hosts[next(self.numbers) % len(hosts)])
                except (OSError, HTTPException):
                    self.failures += 1

    def _write_to(self, host):
        if self.ca:
            connection = HTTPSConnection(host, 2379, timeout=10, context=ssl.create_default_context(cafile=self.ca))
        else:
            connection = HTTPConnection(host, 2379, timeout=10)

        def post(path, body, headers):
            connection.request("POST", f"/v3/{path}", json.dumps(body), headers)
            response = connection.getresponse()
            if response.status != 200:
                raise HTTPException(response.read())
            return json.load(response)

        login = {"name": "root", "password": self.password}
        headers = {"Authorization": post("auth/authenticate", login, {})["token"]} if self.ca else {}
        for _ in range(100):
            key = f"{self.noun}/{next(self.numbers)}"
            paths = key, f".triune/cache/0/{key}", f".triune/mq/{self.noun}s//{key}"
            post(
                "kv/txn",
                {"success": [{"requestPut": {"key": b64(path), "value": b64(key)}} for path in paths]},
                headers,
            )
            self.acknowledged.add(key)
            if self.stopping.wait(0.02):
                break


def b64(text):
    return base64.b64encode(text.encode()).decode()


def say(text):
    print(time.strftime("%T"), text, flush=True)


CHART = "deploy/helm/triune"

if __name__ == "__main__":
    main(Path(sys.argv[1]))
