"""Single sign-on with stock clients, and with the tokens of Kubernetes. `scripts/single-sign-on` runs it.

Usage: scenario.py clients|kubernetes FOLDER

Each client program gets its name, the addresses of its port, the URL for tokens and a number of seconds. It makes a call
twice a second for that long, and exits with an error if one fails.
"""

import base64
import json
import os
import sys
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from subprocess import run

from cluster import HOST, Cluster
from kube_apiserver import ApiServer

PROGRAMS = Path(__file__).parent
# Clients log in again shortly before the end. With a shorter lifetime, a busy machine would make them late.
LIFETIME_SECONDS = 30
GRACE_SECONDS = 8
RUN_SECONDS = 3 * LIFETIME_SECONDS + 5


def output(*command, **options):
    done = run(list(map(str, command)), capture_output=True, **options)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def base64url(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Issuer(ThreadingHTTPServer):
    """Gives a token with the role `app` to anyone who asks /token/SUBJECT. It signs with its newest key."""

    def __init__(self, cluster):
        super().__init__((HOST, next(cluster.free_ports)), IssuerRequest)
        self.url, self.directory = f"http://{HOST}:{self.server_port}", cluster.directory
        self.keys, self.issued = [], Counter()
        self.add_key()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def add_key(self):
        kid = f"key-{len(self.keys)}.pem"
        output("openssl", "genrsa", "-out", self.directory / kid, 2048)
        modulus = output("openssl", "rsa", "-in", self.directory / kid, "-noout", "-modulus").decode().split("=")[1]
        self.keys.append({"kty": "RSA", "use": "sig", "kid": kid, "n": base64url(bytes.fromhex(modulus)), "e": "AQAB"})

    def token(self, subject, **overrides):
        kid, now = self.keys[-1]["kid"], int(time.time())
        self.issued[subject, kid] += 1
        # With these groups, the token has more than 16 KiB.
        groups = ["app", *(f"{n:040}" for n in range(400))]
        claims = {
            "iss": self.url,
            "aud": "triune",
            "sub": subject,
            "iat": now,
            "exp": now + LIFETIME_SECONDS,
            "groups": groups,
        }
        signed = ".".join(
            base64url(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": kid}, claims | overrides)
        )
        return f"{signed}.{base64url(output('openssl', 'dgst', '-sha256', '-sign', self.directory / kid, input=signed.encode()))}"


class IssuerRequest(BaseHTTPRequestHandler):
    def do_GET(self):
        issuer = self.server
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/token/"):
            token = issuer.token(self.path.removeprefix("/token/"))
            answer = {"access_token": token, "token_type": "Bearer", "expires_in": LIFETIME_SECONDS}
        elif self.path == "/keys":
            answer = {"keys": issuer.keys}
        else:
            answer = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"}
        body = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_):
        pass


def start(cluster, *flags):
    (cluster.directory / "password").write_text("secret")
    cluster.flags += [f"--root-password-file={cluster.directory}/password", "--oidc-audience=triune", *flags]
    cluster.start_all()


def triune(cluster, *words, login="--user=root:secret", **options):
    environment = {"TRIUNE_ENDPOINTS": cluster.addresses("etcd")[0]}
    return output(cluster.binary, *words, login, env=environment, **options).decode()


def clients(home):
    python, go = [sys.executable, "-B", PROGRAMS / "with_python.py"], [home / "go/client"]
    java = ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{home}/jars:{home}/jars/*", "WithJava"]
    programs = {
        "kafka": {"java": java, "franz-go": go, "sarama": go, "kafkajs": ["node", PROGRAMS / "with_kafkajs.js"]}
        | dict.fromkeys(["librdkafka", "kafka-python", "aiokafka"], python),
        "redis": {"redis-py": python, "go-redis": go},
        "etcd": {"etcd": go},
    }
    with Cluster(proxied=False) as cluster:
        issuer = Issuer(cluster)
        start(cluster, f"--oidc-issuer={issuer.url}", "--oidc-roles-claim=groups", f"--oidc-grace-period={GRACE_SECONDS}s")
        etcdctl = ["etcdctl", "--endpoints", cluster.addresses("etcd")[0], "--user=root:secret", "role"]
        output(*etcdctl, "add", "app")
        for space in ["app", ".triune/cache/*/", ".triune/channel/", ".triune/mq/", ".triune/group/"]:
            output(*etcdctl, "grant-permission", "app", "readwrite", space, "--prefix")

        environment = os.environ | {"PYTHONPATH": f"{home}/python", "NODE_PATH": f"{home}/node_modules"}
        running, earliest_end = {}, time.monotonic() + RUN_SECONDS
        for port, commands in programs.items():
            for name, command in commands.items():
                if port == "kafka":
                    triune(cluster, "topic", "create", name)
                arguments = [name, ",".join(cluster.addresses(port)), f"{issuer.url}/token/{name}", str(RUN_SECONDS)]
                running[name] = cluster.spawn(name, command + arguments, env=environment)

        ports = [cluster.addresses(port)[0] for port in ("redis", "etcd")]
        command = [
            sys.executable,
            "-B",
            PROGRAMS / "expiry.py",
            *ports,
            f"{issuer.url}/token/expiry",
            str(GRACE_SECONDS),
        ]
        expiry = cluster.spawn("expiry", command, env=environment)

        cluster.until(
            "each client has its second token", lambda: all(issuer.issued[name, "key-0.pem"] > 1 for name in running)
        )
        issuer.add_key()
        assert time.monotonic() + LIFETIME_SECONDS < earliest_end, (
            "the clients would not outlive the tokens of the old key"
        )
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


def kubernetes(_):
    with Cluster(["--listeners=etcd,admin"], proxied=False, size=1) as store:
        store.start_all()
        api = ServiceAccounts(store)
        with Cluster(proxied=False, size=1) as cluster:
            # The discovery document needs a login, and this is none.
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
                output(
                    "etcdctl", "--endpoints", cluster.addresses("etcd")[0], "--auth-jwt-token", token, "put", "web", "1"
                )
                == b"OK\n"
            )
            (file := cluster.directory / "token").write_text(token)
            triune(cluster, "topic", "create", "web", login=f"--token-file={file}")

            assert b"another audience" in output(*redis, "auth", api.token("web"))
            assert b"has no role" in output(*redis, "auth", api.token("stranger", "triune"))
            print(f"ok: {name} works on three ports; its token for Kubernetes and another account's token do not")


if __name__ == "__main__":
    {"clients": clients, "kubernetes": kubernetes}[sys.argv[1]](Path(sys.argv[2]))
