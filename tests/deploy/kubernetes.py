"""A real kube-apiserver and controller manager, and a stand-in for the kubelet that runs pods from their specification.

The stand-in expands variables, mounts volumes, runs and restarts containers, runs the probes and reports the status.
It has no scheduler, no resource limits, no network policies and no addresses for Services.
"""

import base64
import json
import os
import re
import ssl
import threading
import time
import traceback
import urllib.request
from contextlib import suppress
from subprocess import Popen
from urllib.error import HTTPError

from deploy.containers import TIMEOUT_SECONDS, Sandbox, sh, until
from support.kube_apiserver import TOKEN, prepare

PORT = 6443
SERVER = f"https://127.0.0.1:{PORT}"
UNVERIFIED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
UNVERIFIED.check_hostname, UNVERIFIED.verify_mode = False, ssl.CERT_NONE


def api(path, patch=None, group="api/v1"):
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/merge-patch+json"}
    url, body = f"{SERVER}/{group}/namespaces/default/{path}", patch and json.dumps(patch).encode()
    request = urllib.request.Request(url, body, headers, method="PATCH" if patch else "GET")
    with urllib.request.urlopen(request, context=UNVERIFIED, timeout=60) as response:
        return json.load(response)


def secret(name):
    return {key: base64.b64decode(value).decode() for key, value in api(f"secrets/{name}")["data"].items()}


def passes(url):
    with suppress(OSError), urllib.request.urlopen(url, context=UNVERIFIED, timeout=5):
        return True
    return False


def start_control_plane(directory, triune):
    """Its processes end with the caller's PID namespace. The API server keeps its objects in a Triune of its own."""

    def spawn(name, *command):
        with open(directory / f"{name}.log", "w") as log:
            Popen(command, stdout=log, stderr=log, cwd=directory)

    os.environ["KUBECONFIG"] = str(directory / "kubeconfig")
    sh("kubectl", "config", "set-cluster", "test", f"--server={SERVER}", "--insecure-skip-tls-verify")
    sh("kubectl", "config", "set-credentials", "test", f"--token={TOKEN}")
    sh("kubectl", "config", "set-context", "test", "--cluster=test", "--user=test")
    sh("kubectl", "config", "use-context", "test")
    spawn("store", triune, "start", "--listeners=etcd", "--data-dir=store")
    flags = "--authorization-mode=RBAC --disable-admission-plugins=ServiceAccount,StorageObjectInUseProtection"
    spawn("kube-apiserver", *prepare(directory, ["127.0.0.1:2379"], PORT), *flags.split())
    until("the API server is ready", lambda: passes(f"{SERVER}/readyz"))
    flags = "--kubeconfig=kubeconfig --leader-elect=false --secure-port=0"
    spawn(
        "controllers",
        "kube-controller-manager",
        *flags.split(),
        "--controllers=statefulset,job,disruption,garbagecollector",
    )
    sh("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")


class Kubelet:
    """`pods` has the pods that run, by name."""

    def __init__(self, runtime):
        self.runtime, self.pods = runtime, {}
        threading.Thread(target=or_exit, args=[self._follow], daemon=True).start()

    def _follow(self):
        while True:
            listed = {pod["metadata"]["name"]: pod for pod in api("pods")["items"]}
            for name, pod in list(self.pods.items()):
                if listed.get(name, {}).get("metadata", {}).get("uid") != pod.uid:
                    pod.deleted.set()
                    # As in Kubernetes, the next pod of this name starts only when this one has stopped.
                    if not pod.thread.is_alive():
                        del self.pods[name]
            for name in listed.keys() - self.pods.keys():
                self.pods[name] = Pod(self.runtime, listed[name])
            time.sleep(0.5)


class Pod:
    def __init__(self, runtime, pod):
        self.runtime, self.spec, self.name, self.uid = (
            runtime,
            pod["spec"],
            pod["metadata"]["name"],
            pod["metadata"]["uid"],
        )
        [self.container] = self.spec["containers"]
        subdomain = self.spec.get("subdomain")
        self.host = subdomain and f"{self.spec['hostname']}.{subdomain}.default.svc.cluster.local"
        self.sandbox, self.deleted = Sandbox(runtime, self.name, self.host), threading.Event()
        self.process, self.starts, self.status, self.is_cut_off = None, 0, None, False
        self.volumes = {}
        self.thread = threading.Thread(target=or_exit, args=[self._run], daemon=True)
        self.thread.start()

    @property
    def is_ready(self):
        return self.status == ("Running", True) and not self.deleted.is_set()

    def lose_machine(self):
        self.is_cut_off = True
        sh("ip", "link", "set", self.sandbox.link, "down")
        self.process.kill()

    def execute(self, *command):
        """Like `kubectl exec`. Returns the exit code."""
        return self.sandbox.start([], self._env(self.container), self._mounts(self.container), list(command)).wait()

    def _run(self):
        self.volumes = {volume["name"]: self._volume(volume) for volume in self.spec["volumes"]}
        try:
            self._run_containers()
        except HTTPError:
            # An uninstallation may delete a ConfigMap before the pod that is about to restart with it.
            if not self.deleted.wait(TIMEOUT_SECONDS):
                raise
        self.deleted.wait()
        self.sandbox.close()

    def _run_containers(self):
        waiting = list(self.spec.get("initContainers", []))
        while not self.deleted.is_set() and not self.is_cut_off:
            if not waiting:
                self._start(self.container)
                self.starts += 1
                self._watch()
            elif self._start(waiting[0]).wait() == 0:
                del waiting[0]
                continue
            if self.spec["restartPolicy"] == "Never":
                self._report("Failed" if self.process.returncode else "Succeeded", False)
                break
            self._report("Running", False)
            self.deleted.wait(2)

    def _start(self, container):
        env = self._env(container)
        self.process = self.sandbox.start(
            [expand(text, env) for text in container["args"]], env, self._mounts(container)
        )
        return self.process

    def _watch(self):
        """Runs the probes until the container exits, or stops it when the pod is deleted."""
        alive = time.monotonic()
        period = self.container.get("readinessProbe", {}).get("periodSeconds", 1)
        while self.process.poll() is None and not self.deleted.wait(period if self.is_ready else 1):
            self._report("Running", self._probe("readinessProbe"))
            if self._probe("livenessProbe"):
                alive = time.monotonic()
            elif self.process.poll() is None:
                probe = self.container["livenessProbe"]
                assert time.monotonic() - alive < probe["periodSeconds"] * probe["failureThreshold"], (
                    f"{self.name} is not live"
                )
        self.process.terminate()
        self.process.wait(self.spec["terminationGracePeriodSeconds"])

    def _probe(self, kind):
        if not (get := self.container.get(kind, {}).get("httpGet")):
            return True
        [port] = [port["containerPort"] for port in self.container["ports"] if port["name"] == get["port"]]
        return passes(f"{get['scheme'].lower()}://{self.sandbox.address}:{port}{get['path']}")

    def _report(self, phase, is_ready):
        if self.status != (phase, is_ready):
            now = time.strftime("%FT%TZ", time.gmtime())
            conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]
            # It fails if the pod was deleted meanwhile.
            with suppress(OSError):
                status = {"phase": phase, "conditions": conditions}
                api(f"pods/{self.name}/status", {"metadata": {"uid": self.uid}, "status": status})
                self.status = phase, is_ready

    def _env(self, container):
        def value(variable):
            match variable.get("valueFrom"):
                case None:
                    return expand(variable["value"], env)
                case {"fieldRef": {"fieldPath": "metadata.name"}}:
                    return self.name
                case {"configMapKeyRef": {"name": name, "key": key}}:
                    return api(f"configmaps/{name}")["data"][key]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    return secret(name)[key]
            raise NotImplementedError(variable)

        env = {}
        for variable in container.get("env", []):
            env[variable["name"]] = value(variable)
        return env

    def _mounts(self, container):
        return {mount["mountPath"]: self.volumes[mount["name"]] for mount in container["volumeMounts"]}

    def _volume(self, volume):
        if claim := volume.get("persistentVolumeClaim"):
            return claimed_volume(self.runtime, claim["claimName"])
        path = self.runtime.volume(f"{self.uid}-{volume['name']}")
        for source in volume["projected"]["sources"] if "projected" in volume else [volume]:
            for name, text in self._files(source).items():
                (path / name).write_text(text)
        return path

    def _files(self, source):
        match source:
            case {"secret": {"secretName": name, "items": items}}:
                return {item["path"]: secret(name)[item["key"]] for item in items}
            case {"secret": {"secretName": name}}:
                return secret(name)
            case {"configMap": {"name": name}}:
                return api(f"configmaps/{name}")["data"]
            case {"serviceAccountToken": {"path": path}}:
                return {path: sh("kubectl", "create", "token", self.spec["serviceAccountName"])}
        raise NotImplementedError(source)


def claimed_volume(runtime, claim):
    return runtime.volume(api(f"persistentvolumeclaims/{claim}")["metadata"]["uid"])


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda name: env[name[1]], text)


def or_exit(function):
    """A failure on another thread must fail the check."""
    try:
        function()
    except BaseException:
        traceback.print_exc()
        os._exit(1)
