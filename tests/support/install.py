"""Installs tools, reference servers and client libraries on first use. It needs only the standard library.

Everything goes into the user's cache, except for Debian packages, which need root. An installer returns the directory
with the programs or jars. Python packages are listed in pyproject.toml instead.
"""

import fcntl
import hashlib
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from pathlib import Path

from support import ROOT

CACHE = Path(os.getenv("XDG_CACHE_HOME") or Path.home() / ".cache") / "triune"
ETCD_VERSION = "3.7.4"
KAFKA_VERSION = "4.4.0"
GO_MINOR_MIN = 26
FRANZ_GO_VERSION = "1.22.4"
GO_REDIS_VERSION = "9.24.0"
FRANZ_GO = f"github.com/twmb/franz-go/pkg/kgo@v{FRANZ_GO_VERSION}"
GO_REDIS = f"github.com/redis/go-redis/v9@v{GO_REDIS_VERSION}"
SLF4J = "org.slf4j:slf4j-simple:1.7.36"
KAFKA_CLIENT_JARS = [f"org.apache.kafka:kafka-clients:{KAFKA_VERSION}", "org.slf4j:slf4j-api:1.7.36", SLF4J]
# The programs whose Debian package has another name.
DEBIAN_PACKAGES = {
    "etcd": "etcd-server",
    "etcdctl": "etcd-client",
    "ip": "iproute2",
    "javac": "default-jdk-headless",
    "mariadbd": "mariadb-server",
    "mkfs.btrfs": "btrfs-progs",
    "mkfs.ext4": "e2fsprogs",
    "mkfs.xfs": "xfsprogs",
    "mvn": "maven",
    "promtool": "prometheus",
    "redis-benchmark": "redis-tools",
    "redis-cli": "redis-tools",
    "sidekiq": "ruby-sidekiq",
    "systemd-analyze": "systemd",
    "tclsh": "tcl",
}
COMMAND_LINE_CLIENTS = "etcdctl", "redis-cli", "redis-benchmark", "kcat", "curl", "openssl", "ip"


class InstallError(Exception):
    pass


def gate():
    """Everything that the tests of .ci/run need."""
    programs(*COMMAND_LINE_CLIENTS, "etcd", "redis-server", "faketime", "javac", "mvn")
    for installer in python, mypy, biome, postgres, redis, valkey, etcd, kafka_java_client, book_wheels:
        installer()


def python():
    """A virtual environment with pytest, ruff and the Python clients."""
    lock = ROOT / "tests/requirements.txt"

    def build(directory):
        run(sys.executable, "-m", "venv", directory)
        run(directory / "bin/pip", "install", "--quiet", "--no-deps", "--no-compile", "--requirement", lock)

    # Checkouts with different locks can be tested concurrently.
    digest = hashlib.sha256(lock.read_bytes()).hexdigest()[:12]
    return once(f"python-3.{sys.version_info.minor}-{digest}", build) / "bin"


def tools():
    """cargo-nextest, cargo-deny, cargo-machete, ShellCheck and mdBook."""
    packages = "cargo-nextest=0.9.132 cargo-deny=0.19.0 cargo-machete=0.9.1 shellcheck=0.11.0 mdbook=0.5.2".split()
    return once("tools", lambda prefix: conda(prefix, "mdbook", *packages), packages, stamp="complete") / "bin"


def mypy():
    """The type checker for Python."""
    return pip("mypy", "mypy==2.5.0")


def biome():
    """The linter for JavaScript."""
    return conda("biome-2.4.10", "biome", "biome=2.4.10")


def macos():
    """Rust's target for macOS, and cargo-zigbuild, which compiles C and links for it with Zig."""
    run("rustup", "--quiet", "target", "add", "aarch64-apple-darwin")
    return pip("zigbuild", "ziglang==0.17.0", "cargo-zigbuild==0.24.0")


def maturin():
    """maturin and wheel, with which scripts/wheel makes the Python package."""
    return pip("maturin", "maturin==1.17.3", "wheel==0.48.0")


@cache
def go():
    """A Go toolchain that is recent enough to build etcd."""

    def toolchain(command, **env):
        found = re.match(r"go1\.(\d+).*\n(.+)", probe(command, "env", "GOVERSION", "GOROOT", **env))
        return Path(found[2], "bin") if found and int(found[1]) >= GO_MINOR_MIN else None

    for command in "go", "/usr/local/go/bin/go", CACHE / "go/bin/go":
        if directory := toolchain(command):
            return directory
    # Go 1.21 and later can download a newer toolchain.
    if directory := toolchain("go", GOTOOLCHAIN=f"go1.{GO_MINOR_MIN}.0"):
        return directory
    if directory := toolchain(conda("go", "go", f"go-nocgo>=1.{GO_MINOR_MIN}") / "go"):
        return directory
    raise InstallError(f"install Go 1.{GO_MINOR_MIN} or later, and put it in PATH")


@cache
def etcd():
    """The reference etcd, etcdctl and etcdutl. TRIUNE_ETCD_DIR overrides the directory."""
    directory = Path(os.getenv("TRIUNE_ETCD_DIR") or CACHE / f"etcd-{ETCD_VERSION}").resolve()
    parts = {"etcdctl": "etcdctl", "etcdutl": "etcdutl", "etcd": "server"}
    # etcd's go.mod files have `replace` directives, which `go install` rejects, so a temporary module requires them.
    with locked("etcd"), tempfile.TemporaryDirectory() as module:
        if not all((directory / program).exists() for program in parts):
            go_get(Path(module), *(f"go.etcd.io/etcd/{part}/v3@v{ETCD_VERSION}" for part in parts.values()))
            for program, part in parts.items():
                run(go() / "go", "build", "-o", directory / program, f"go.etcd.io/etcd/{part}/v3", cwd=module)
    if f"Version: {ETCD_VERSION}\n" not in probe(directory / "etcd", "--version"):
        raise InstallError(f"{directory}/etcd is not etcd {ETCD_VERSION}: remove it, or change TRIUNE_ETCD_DIR")
    return directory


def redis():
    """The reference Redis. TRIUNE_REDIS_DIR overrides the directory."""
    return resp_server("redis", "8.8")


def valkey():
    """The reference Valkey. TRIUNE_VALKEY_DIR overrides the directory."""
    return resp_server("valkey", "9.1")


@cache
def resp_server(product, version):
    server, variable = f"{product}-server", f"TRIUNE_{product.upper()}_DIR"
    directory = Path(os.getenv(variable) or conda(f"{product}-{version}", server, f"{server}={version}"))
    if f" v={version}." not in probe(directory / server, "--version"):
        raise InstallError(f"{directory} has no {product.title()} {version}: remove it, or change {variable}")
    return directory


def kafka():
    """The jars of the reference Apache Kafka. TRIUNE_KAFKA_DIR overrides the directory."""
    directory = Path(os.getenv("TRIUNE_KAFKA_DIR") or CACHE / f"kafka-{KAFKA_VERSION}").resolve()
    artifacts = f"org.apache.kafka:kafka_2.13:{KAFKA_VERSION}", SLF4J
    return once(directory, lambda it: maven(it, *artifacts), stamp=f"complete-{KAFKA_VERSION}")


def postgres(version="system"):
    """PostgreSQL and PgBouncer. TRIUNE_POSTGRES_DIR overrides the system's version."""

    def installed():
        return sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: float(path.parts[-3]))

    programs("pgbouncer")
    if version != "system":
        # The user `postgres` may be unable to read our cache.
        return conda(f"/var/tmp/triune-postgres-{version}", "initdb", f"postgresql={version}")
    if directory := os.getenv("TRIUNE_POSTGRES_DIR"):
        return Path(directory)
    if not installed():
        debian(["postgresql"])
    directory = installed()[-1].parent
    # Only one test needs it, but it can upgrade the server's files, which would break the servers of other tests.
    if os.geteuid() == 0:
        pg_repack(directory)
    return directory


def pg_repack(postgres_directory):
    debian([f"postgresql-{postgres_directory.parent.name}-repack"])


def mariadb():
    """Debian's MariaDB."""
    programs("mariadbd")


def kubernetes():
    version, helm = "1.34.3", "4.2.0"
    packages = f"kubernetes-server={version}", f"kubernetes-client={version}", f"kubernetes-helm={helm}"
    return conda(f"kubernetes-{version}-helm-{helm}", "helm", *packages)


def object_stores():
    versions = {"minio-server": "2025.01.20.14.49.07", "garage": "2.2.0", "seaweedfs": "4.18", "rclone": "1.73.3"}
    return conda(f"buckets-{'-'.join(versions.values())}", "garage", *map("=".join, versions.items()))


def debezium():
    """Kafka Connect in `connect`, and Debezium's PostgreSQL connector in `plugins`."""
    version = "3.7.1.Final"

    def build(directory):
        maven(directory / "connect", f"org.apache.kafka:connect-runtime:{KAFKA_VERSION}", SLF4J)
        maven(directory / "plugins/debezium", f"io.debezium:debezium-connector-postgres:{version}")

    return once(f"debezium-{version}", build, stamp="complete")


def kafka_java_client():
    return once(f"kafka-clients/java-{KAFKA_VERSION}", lambda it: jars(it, *KAFKA_CLIENT_JARS))


def book_wheels():
    """The packages for the book's `pip install` commands, which are tested without a network."""
    packages = [*(ROOT / "examples/order/requirements.txt").read_text().split(), "flask==3.1.3"]

    def build(directory):
        run(python() / "pip", "download", "--quiet", "--dest", directory, *packages)

    return once("book-wheels", build, packages, stamp="complete")


# Package managers and compilers.


def programs(*names):
    """Installs the Debian packages of the programs that are missing."""
    if missing := [name for name in names if not shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin")]:
        debian([DEBIAN_PACKAGES.get(name, name) for name in missing])


def debian(packages):
    """Debian packages, without starting their services."""
    if all(probe("dpkg-query", "-Wf", "${db:Status-Status}", package) == "installed" for package in packages):
        return
    if os.geteuid() != 0:
        raise InstallError(f"install these Debian packages, or run as root: {' '.join(packages)}")
    with locked("debian"), ExitStack() as cleanup:
        # Packages start their services unless this file forbids it. An existing one is the administrator's.
        policy = Path("/usr/sbin/policy-rc.d")
        if not policy.exists():
            write_script(policy, "exit 101")
            cleanup.callback(policy.unlink)
        run("apt-get", "update", "-q")
        run("apt-get", "install", "-qy", "--no-install-recommends", *packages, DEBIAN_FRONTEND="noninteractive")


def conda(name, program, *packages):
    """Creates an environment from conda-forge, unless it already has `program`."""
    prefix = CACHE / name
    if not (prefix / "bin" / program).exists():
        with locked("conda"):
            # Another process may have installed it while this one waited.
            if not (prefix / "bin" / program).exists():
                shutil.rmtree(prefix, ignore_errors=True)
                run("micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", *packages)
    return prefix / "bin"


def pip(name, *packages):
    """Creates a virtual environment with these pinned packages, unless it exists."""

    def build(directory):
        run(sys.executable, "-m", "venv", directory)
        run(directory / "bin/pip", "install", "--quiet", "--no-compile", *packages)

    return once(name, build, packages, stamp="complete") / "bin"


def npm(directory, *arguments):
    programs("npm")
    run("npm", "install", "--silent", "--no-audit", "--prefix", directory, *arguments)


def maven(directory, *artifacts, exclude=""):
    """Downloads each GROUP:ARTIFACT:VERSION with its dependencies."""
    programs("javac", "mvn")
    coordinates = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>".format
    dependencies = "".join(f"<dependency>{coordinates(*it.split(':'))}</dependency>" for it in artifacts)
    with tempfile.TemporaryDirectory() as project:
        Path(project, "pom.xml").write_text(f"""<project>
            <modelVersion>4.0.0</modelVersion>{coordinates("triune", "install", 1)}
            <dependencies>{dependencies}</dependencies>
        </project>""")
        flags = f"-DoutputDirectory={directory}", f"-DexcludeArtifactIds={exclude}"
        run("mvn", "-q", "-B", "dependency:copy-dependencies", *flags, cwd=project)


def jars(directory, *artifacts):
    """Downloads each GROUP:ARTIFACT:VERSION without its dependencies."""
    programs("javac", "mvn")
    for artifact in artifacts:
        run("mvn", "-q", "-B", "dependency:copy", f"-Dartifact={artifact}", f"-DoutputDirectory={directory}")


def go_get(directory, *packages):
    """Makes `directory` a Go module that requires these packages."""
    directory.mkdir(exist_ok=True)
    (directory / "go.mod").write_text("module client\n")
    run(go() / "go", "get", *packages, cwd=directory)


@cache
def go_program(module, source):
    """Builds one source file in a module of `go_get`, and returns the command that runs it."""
    shutil.copy(source, module)
    run(go() / "go", "build", "-mod=mod", "-buildvcs=false", "-o", "client", source.name, cwd=module)
    return (module / "client",)


@cache
def java_program(directory, source, *jvm_flags):
    """Compiles one source file against the jars in `directory`, and returns the command that runs it."""
    run("javac", "-proc:none", "-cp", f"{directory}/*", "-d", directory, source)
    return "java", "-XX:TieredStopAtLevel=1", *jvm_flags, "-cp", f"{directory}:{directory}/*", source.stem


def node_program(directory, source):
    """Returns the command that runs a script with the npm packages in `directory`."""
    return "env", f"NODE_PATH={directory}/node_modules", "node", source


def write_script(path, commands):
    path.write_text(f"#!/bin/sh\n{commands}\n")
    path.chmod(0o755)


def once(name, build, packages=(), stamp="downloaded"):
    """Returns a directory in the cache. Calls `build` on it first, unless that has succeeded before.

    Either the name includes the version, or `packages` lists the pinned packages, so that a change triggers a rebuild.
    """
    directory = CACHE / name
    with locked(directory.name):
        if (directory / stamp).exists():
            if set(packages) <= set((directory / stamp).read_text().split()):
                return directory
            shutil.rmtree(directory)
        directory.mkdir(parents=True, exist_ok=True)
        build(directory)
        (directory / stamp).write_text(" ".join(packages))
    return directory


@contextmanager
def locked(name):
    """Serializes an installation across processes, such as the lanes of the gate."""
    (CACHE / "locks").mkdir(parents=True, exist_ok=True)
    with open(CACHE / "locks" / name, "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


def run(*command, cwd=None, **env):
    """Sends the output to stderr, because `scripts/install` prints only its result on stdout."""
    command = list(map(str, command))
    try:
        subprocess.run(command, cwd=cwd, env=os.environ | env, stdout=sys.__stderr__, umask=0o022, check=True)
    except FileNotFoundError as error:
        raise InstallError(f"install {command[0]}, and put it in PATH") from error
    except subprocess.CalledProcessError as error:
        raise InstallError(f"`{shlex.join(command)}` exited with status {error.returncode}") from error


def probe(*command, **env):
    """Returns the output of a command, which is empty if the program is missing."""
    with suppress(OSError):
        return subprocess.run(command, env=os.environ | env, capture_output=True, text=True).stdout
    return ""
