"""A release of the chart, and clients that write to it."""

import base64
import itertools
import json
import ssl
import subprocess
import threading
import time
from http.client import HTTPConnection, HTTPException, HTTPSConnection

from deploy.containers import sh, until
from deploy.kubernetes import or_exit

CHART = "deploy/helm/triune"


class Chart:
    def __init__(self, kubelet, name="triune"):
        self.kubelet, self.name, self.directory = kubelet, name, kubelet.runtime.directory

    def helm(self, action, *flags):
        sh("helm", action, self.name, *([] if action == "rollback" else [CHART]), "--wait", *flags)

    def upgrade(self, *flags):
        self.helm("upgrade", "--reuse-values", *flags)

    def uninstall(self):
        sh("helm", "uninstall", self.name, "--wait")
        until("the pods have stopped", lambda: not self.members())

    def delete_claims(self):
        sh("kubectl", "delete", "pvc", f"--selector=app.kubernetes.io/instance={self.name}")

    def pod(self, number):
        return self.kubelet.pods[f"{self.name}-{number}"]

    def members(self):
        return [pod for pod in list(self.kubelet.pods.values()) if pod.spec.get("subdomain") == f"{self.name}-members"]

    def hosts(self):
        """The members that the Service would send clients to."""
        return [pod.host for pod in self.members() if pod.is_ready]

    def lose_volumes(self, *numbers):
        pods = [self.pod(number) for number in numbers]
        for pod in pods:
            pod.lose_machine()
        sh("kubectl", "delete", "pvc", *(f"data-{pod.name}" for pod in pods), "--wait=false")
        sh("kubectl", "delete", "pod", *(pod.name for pod in pods), "--wait=false")
        until("the pods are replaced", lambda: all(self.kubelet.pods.get(pod.name, pod) is not pod for pod in pods))


class Load:
    """Writers that each commit numbered keys to all three stores. A failed commit is not retried."""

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

    def redis_cli(self, host):
        login = ["--tls", "--cacert", self.ca, "--user", "root", "--pass", self.password] if self.ca else []
        return ["redis-cli", "-h", host, *login]

    def kcat(self, host):
        settings = "security.protocol=sasl_ssl", f"ssl.ca.location={self.ca}", "sasl.mechanism=SCRAM-SHA-256"
        login = [f"-X{setting}" for setting in (*settings, "sasl.username=root", f"sasl.password={self.password}")]
        return ["kcat", "-b", host, "-m", 60, *(login if self.ca else [])]

    def verify(self, host):
        """Reads the keys back with an unmodified client for each store."""
        redis, kafka = self.redis_cli(host), self.kcat(host)
        keys = sorted(self.etcdctl(host, "get", "--prefix", f"{self.noun}/", "--keys-only").split())
        assert not (lost := self.acknowledged - set(keys)), f"{host} lost {len(lost)} commits, such as {min(lost)}"
        assert sorted(sh(*redis, "keys", f"{self.noun}/*").split()) == keys, f"the cache of {host} differs"
        assert sorted(sh(*kafka, "-C", "-t", f"{self.noun}s", "-e", "-q").split()) == keys, (
            f"the queue of {host} differs"
        )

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


def assert_rejected(reason, *arguments):
    done = subprocess.run(["helm", *arguments], capture_output=True, text=True)
    assert done.returncode, f"helm {arguments}: {done.stderr}"
    assert reason in done.stderr, f"helm {arguments}: {done.stderr}"


def b64(text):
    return base64.b64encode(text.encode()).decode()


def say(text):
    print(time.strftime("%T"), text, flush=True)
