"""The servers that a cluster in production talks to.

They listen on the pods' bridge, and end with the PID namespace.
"""

import base64
import json
import ssl
import subprocess
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from deploy.containers import sh

HOST = "10.0.0.1"


class Database:
    """PostgreSQL with the outbox. `programs` is the directory of its programs."""

    URL = f"postgres://postgres:db-secret@{HOST}/postgres"

    def __init__(self, programs, triune):
        self.psql = programs / "psql"
        # The user postgres cannot enter the check's own directory, and /run is private to its namespace.
        home = Path("/run/postgresql")
        sh("install", "-d", "-o", "postgres", home)
        (home / "password").write_text("db-secret")
        options = {"user": "postgres", "cwd": home}
        sh(programs / "initdb", "-D", "data", "--no-sync", "--auth=scram-sha-256", "--pwfile=password", **options)
        (home / "data/pg_hba.conf").write_text("host all all all scram-sha-256\n")
        sh(programs / "pg_ctl", "start", "-D", "data", "-l", "log", "-o", f"-h {HOST}", **options)
        self.run(sh(triune, "source", "sql", "postgres"))

    def run(self, sql):
        sh(self.psql, "--single-transaction", "-v", "ON_ERROR_STOP=1", "-f", "-", self.URL, input=sql)


class Issuer:
    """Like the API server, it shows its keys only to a service account. It also collects traces."""

    URL = f"https://{HOST}:8443"

    def __init__(self, directory):
        self.key, self.readers, self.traces = directory / "issuer-key.pem", set(), []
        new = "openssl req -x509 -newkey rsa:2048 -nodes -subj".split()
        sh(*new, "/CN=ca", "-keyout", "issuer-ca-key.pem", "-out", "issuer-ca.pem", cwd=directory)
        leaf = f"""-CA issuer-ca.pem -CAkey issuer-ca-key.pem -addext basicConstraints=CA:FALSE
            -addext subjectAltName=IP:{HOST}"""
        sh(*new, "/CN=issuer", "-keyout", self.key, "-out", "issuer.pem", *leaf.split(), cwd=directory)
        self.ca = directory / "issuer-ca.pem"
        modulus = bytes.fromhex(sh("openssl", "rsa", "-in", self.key, "-noout", "-modulus").split("=")[1])
        self.pages = {
            "/.well-known/openid-configuration": {"issuer": self.URL, "jwks_uri": f"{self.URL}/keys"},
            "/keys": {"keys": [{"kty": "RSA", "kid": "1", "n": encode(modulus), "e": "AQAB"}]},
        }

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(directory / "issuer.pem", self.key)
        server = ThreadingHTTPServer((HOST, 8443), Handler)
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
        server.issuer = self
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def token(self, subject):
        claims = {"iss": self.URL, "aud": "triune", "sub": subject, "exp": int(time.time()) + 3600}
        signed = ".".join(encode(json.dumps(part).encode()) for part in ({"alg": "RS256", "kid": "1"}, claims))
        signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", self.key], input=signed.encode())
        return f"{signed}.{encode(signature)}"


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        claims = self.headers["Authorization"].split(".")[1]
        self.server.issuer.readers.add(json.loads(base64.urlsafe_b64decode(claims + "=="))["sub"])
        self.reply(json.dumps(self.server.issuer.pages[self.path]).encode())

    def do_POST(self):
        self.server.issuer.traces.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.reply(b"")

    def reply(self, body):
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
