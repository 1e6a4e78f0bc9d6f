"""Single sign-on with unmodified clients, and with the tokens of Kubernetes.

Each client program gets its name, the addresses of its port, the URL for tokens and a number of seconds. It makes a
call twice a second for that long, and exits with an error if one fails.
"""

import sys
import time
from pathlib import Path
from subprocess import run

import pytest

from support import install
from support.kube_apiserver import ApiServer
from support.oidc import LIFETIME_SECONDS, Issuer

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("etcd_bin")]

PROGRAMS = Path(__file__).parent
GRACE_SECONDS = 8
RUN_SECONDS = 3 * LIFETIME_SECONDS + 5
KAFKAJS = "kafkajs@2.2.4"
GO_PACKAGES = [
    install.FRANZ_GO,
    install.GO_REDIS,
    "github.com/IBM/sarama@v1.62.0",
    f"go.etcd.io/etcd/client/v3@v{install.ETCD_VERSION}",
]
JARS = [
    *install.KAFKA_CLIENT_JARS,
    "org.bitbucket.b_c:jose4j:0.9.6",
    *(f"com.fasterxml.jackson.core:jackson-{part}:2.19.2" for part in ("core", "databind", "annotations")),
]


def output(*command, **options):
    done = run(list(map(str, command)), capture_output=True, **options)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def start(cluster, *flags):
    (cluster.directory / "password").write_text("secret")
    cluster.flags += [f"--root-password-file={cluster.directory}/password", "--oidc-audience=triune", *flags]
    cluster.start_all()


def triune(cluster, *words, login="--user=root:secret", **options):
    environment = {"TRIUNE_ENDPOINTS": cluster.addresses("etcd")[0]}
    return output(cluster.binary, *words, login, env=environment, **options).decode()


@pytest.fixture
def programs():
    """The command of each client, by port."""

    def download(directory):
        install.npm(directory, KAFKAJS)
        install.go_get(directory / "go", *GO_PACKAGES)
        install.jars(directory / "jars", *JARS)

    home = install.once("sso-clients", download, [KAFKAJS, *GO_PACKAGES, *JARS])
    python = sys.executable, PROGRAMS / "with_python.py"
    go = install.go_program(home / "go", PROGRAMS / "with_go.go")
    java = install.java_program(home / "jars", PROGRAMS / "WithJava.java")
    node = install.node_program(home, PROGRAMS / "with_kafkajs.js")
    return {
        "kafka": {"java": java, "franz-go": go, "sarama": go, "kafkajs": node}
        | dict.fromkeys(["librdkafka", "kafka-python", "aiokafka"], python),
        "redis": {"redis-py": python, "go-redis": go},
        "etcd": {"etcd": go},
    }


def test_token_refresh_and_key_rotation(programs, cluster):
    issuer = Issuer(cluster)
    roles = ["--oidc-roles-claim=groups", "--oidc-role-prefix="]
    start(cluster, f"--oidc-issuer={issuer.url}", *roles, f"--oidc-grace-period={GRACE_SECONDS}s")
    etcdctl = ["etcdctl", "--endpoints", cluster.addresses("etcd")[0], "--user=root:secret", "role"]
    output(*etcdctl, "add", "app")
    for space in ["app", ".triune/cache/*/", ".triune/channel/", ".triune/mq/", ".triune/group/"]:
        output(*etcdctl, "grant-permission", "app", "readwrite", space, "--prefix")

    running, earliest_end = {}, time.monotonic() + RUN_SECONDS
    for port, commands in programs.items():
        for name, command in commands.items():
            if port == "kafka":
                triune(cluster, "topic", "create", name)
            arguments = [name, ",".join(cluster.addresses(port)), f"{issuer.url}/token/{name}", str(RUN_SECONDS)]
            running[name] = cluster.spawn(name, [*command, *arguments])

    ports = [cluster.addresses(port)[0] for port in ("redis", "etcd")]
    command = [
        sys.executable,
        PROGRAMS / "expiry.py",
        *ports,
        f"{issuer.url}/token/expiry",
        str(GRACE_SECONDS),
    ]
    expiry = cluster.spawn("expiry", command)

    cluster.until(
        "each client has its second token", lambda: all(issuer.issued[name, "key-0.pem"] > 1 for name in running)
    )
    issuer.add_key()
    assert time.monotonic() + LIFETIME_SECONDS < earliest_end, "the clients would not outlive the tokens of the old key"
    cluster.until("the clients end", lambda: all(process.poll() == 0 for process in [*running.values(), expiry]))
    for name in running:
        old, new = (issuer.issued[name, key["kid"]] for key in issuer.keys)
        assert new > 0, f"{name} has not used the new key"
        print(f"ok: {name}: no call failed, with {old} tokens of the old key and {new} of the new one")
    print((cluster.directory / "expiry.out").read_text(), end="")
    assert not any("eyJ" in cluster.log(f"m{member}") for member in cluster.members), "a member has logged a token"


class ServiceAccounts(ApiServer):
    """A kube-apiserver with three service accounts, which keeps its objects in the cluster `host`."""

    PATH = "/api/v1/namespaces/default/serviceaccounts"

    def __init__(self, host):
        super().__init__(host, host.addresses("etcd"), "--authorization-mode=RBAC")
        # This binding lets all service accounts read the discovery document and the keys.
        binding = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/system:service-account-issuer-discovery"
        host.until("kube-apiserver has its default roles", lambda: self.call(binding))
        for name in "triune", "web", "stranger":
            create = {"metadata": {"name": name}}
            host.until(f"{name} exists", lambda: self.call(self.PATH, create) or self.call(f"{self.PATH}/{name}"))

    def token(self, account, *audiences):
        return self.call(f"{self.PATH}/{account}/token", {"spec": {"audiences": audiences}})["status"]["token"]


@pytest.mark.usefixtures("kubernetes_bin")
def test_kubernetes_service_accounts(new_cluster):
    store = new_cluster(["--listeners=etcd,admin"], proxied=False, size=1)
    store.start_all()
    api = ServiceAccounts(store)
    cluster = new_cluster(proxied=False, size=1)
    # The discovery document requires authentication, and this token is invalid.
    (bearer := cluster.directory / "bearer").write_text("stale")
    start(cluster, f"--oidc-issuer={api.url}", f"--oidc-ca={api.ca}", f"--oidc-bearer-file={bearer}")
    cluster.until("the member says why it has no keys", lambda: "401 Unauthorized" in cluster.log("m0"))
    bearer.write_text(api.token("triune"))

    name = "oidc:system:serviceaccount:default:web"
    triune(cluster, "user", "add", name, "--prefix", "web")
    token = api.token("web", "triune")
    redis = ["redis-cli", "-p", cluster.ports[0]["redis"], "--no-auth-warning"]
    assert output(*redis, "-a", token, "set", "web", "1") == b"OK\n"
    assert (
        output("etcdctl", "--endpoints", cluster.addresses("etcd")[0], "--auth-jwt-token", token, "put", "web", "1")
        == b"OK\n"
    )
    (file := cluster.directory / "token").write_text(token)
    triune(cluster, "topic", "create", "web", login=f"--token-file={file}")

    assert b"another audience" in output(*redis, "auth", api.token("web"))
    assert b"has no role" in output(*redis, "auth", api.token("stranger", "triune"))
