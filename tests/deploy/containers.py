"""Runs an image as a container runtime does: with a read-only root, its own user, and a network namespace on a bridge.

The caller must have network and mount namespaces of its own. A shared /etc/hosts stands in for DNS.
"""

import itertools
import json
import os
import shlex
import threading
import time
from pathlib import Path
from subprocess import Popen, run

TIMEOUT_SECONDS = 240


def sh(*command, **options):
    """Returns the output of a command that must succeed."""
    done = run(list(map(str, command)), capture_output=True, text=True, timeout=2 * TIMEOUT_SECONDS, **options)
    assert done.returncode == 0, f"{shlex.join(done.args)}:\n{done.stdout}{done.stderr}"
    return done.stdout


def until(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.5)
    return result


class Runtime:
    """Builds the image of an unpacked release archive. Keeps its files and the logs in `directory`."""

    def __init__(self, directory, release):
        self.directory, self.names, self.lock, self.numbers = directory, {}, threading.Lock(), itertools.count(2)
        buildah = "buildah", "--storage-driver=vfs", f"--root={directory}/images", f"--runroot={directory}/run"
        sh(*buildah, "build", "--isolation=chroot", "-f", "deploy/Containerfile", "-t", "triune", ".", cwd=release)
        self.config = json.loads(sh(*buildah, "inspect", "--type=image", "triune"))["OCIv1"]["config"]
        self.root = Path(sh(*buildah, "mount", sh(*buildah, "from", "triune").strip()).strip())
        self.user = self.config["User"]
        for command in (
            "link set lo up",
            "link add pods type bridge",
            "addr add 10.0.0.1/24 dev pods",
            "link set pods up",
        ):
            sh("ip", *command.split())
        sh("mount", "-t", "tmpfs", "tmpfs", "/run")
        self.hosts = directory / "hosts"
        self.hosts.touch()
        self.resolve("localhost", "127.0.0.1")
        sh("mount", "--bind", self.hosts, "/etc/hosts")

    def resolve(self, name, address):
        """Each name keeps its line and the file never shrinks, so a reader always finds the other names."""
        with self.lock, open(self.hosts, "r+") as file:
            self.names[name] = address
            file.write("".join(f"{address or '#':15} {name}\n" for name, address in self.names.items()))

    def volume(self, name):
        """An empty file system of a pod has this directory, and belongs to the pod's group."""
        path = self.directory / "volumes" / name
        if not path.exists():
            (path / "lost+found").mkdir(0o700, parents=True)
            os.chown(path, 0, int(self.user.split(":")[1]))
            path.chmod(0o2775)
        return path


class Sandbox:
    """A network namespace with an address that no earlier one had."""

    def __init__(self, runtime, name, dns_name=None):
        number = next(runtime.numbers)
        self.runtime, self.name, self.dns_name = runtime, name, dns_name
        self.link, self.address = f"pod{number}", f"10.0.0.{number}"
        sh("ip", "netns", "add", self.link)
        sh("ip", "link", "add", self.link, "master", "pods", "up", "type", "veth", "peer", "eth0", "netns", self.link)
        for command in "link set lo up", f"addr add {self.address}/24 dev eth0", "link set eth0 up":
            sh("ip", "-n", self.link, *command.split())
        if dns_name:
            runtime.resolve(dns_name, self.address)

    def start(self, arguments, env, mounts, entrypoint=None):
        """Starts the image. `mounts` maps its paths to ours."""
        runtime, root = self.runtime, self.runtime.root
        steps = [["mount", "--bind", "-o", "ro", root, root]]
        # Every container has these. In the static program, PostgreSQL's driver takes its random numbers from the
        # devices.
        standard = {path: Path(path) for path in ("/proc", "/dev/random", "/dev/urandom")}
        for inner, outer in (mounts | standard | {"/etc/hosts": runtime.hosts}).items():
            point = root / inner[1:]
            point.parent.mkdir(parents=True, exist_ok=True)
            point.mkdir(exist_ok=True) if outer.is_dir() else point.touch()
            steps.append(["mount", "--bind", outer, point])
        variables = runtime.config["Env"] + [f"{name}={value}" for name, value in env.items()]
        command = (entrypoint or runtime.config["Entrypoint"]) + arguments
        steps.append(
            ["exec", "env", "-i", *variables, "/usr/sbin/chroot", f"--userspec={runtime.user}", root, *command]
        )
        script = " && ".join(shlex.join(map(str, step)) for step in steps)
        with open(runtime.directory / f"{self.name}.log", "a") as log:
            return Popen(["ip", "netns", "exec", self.link, "sh", "-c", script], stdout=log, stderr=log)

    def publish(self, port):
        """Forwards `HOST:PORT:PORT` as Docker does, so that connections come from the container's gateway."""
        host, outer, inner = port.split(":")
        sh("ip", "-n", self.link, "route", "replace", "default", "via", "10.0.0.1")
        Popen(["socat", f"TCP-LISTEN:{outer},bind={host},fork", f"TCP:{self.address}:{inner}"])
        until("the port is published", lambda: sh("ss", "-Hltn", "src", f"{host}:{outer}"))

    def close(self):
        """The address goes silent, as after the loss of a machine."""
        if self.dns_name:
            self.runtime.resolve(self.dns_name, None)
        sh("ip", "link", "delete", self.link)
        sh("ip", "netns", "delete", self.link)
