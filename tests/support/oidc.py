"""A minimal OpenID Connect provider."""

import base64
import json
import subprocess
import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from support import HOST
from support.processes import output

# Clients log in again shortly before the end. With a shorter lifetime, a busy machine would make them late.
LIFETIME_SECONDS = 30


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
        modulus = output("openssl", "rsa", "-in", self.directory / kid, "-noout", "-modulus").split("=")[1]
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
        sign = ["openssl", "dgst", "-sha256", "-sign", self.directory / kid]
        return f"{signed}.{base64url(subprocess.check_output(sign, input=signed.encode()))}"


class IssuerRequest(BaseHTTPRequestHandler):
    def do_GET(self):
        issuer = self.server
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path.startswith("/token/"):
            token = issuer.token(self.path.removeprefix("/token/"))
            response = {"access_token": token, "token_type": "Bearer", "expires_in": LIFETIME_SECONDS}
        elif self.path == "/keys":
            response = {"keys": issuer.keys}
        else:
            response = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"}
        body = json.dumps(response).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_GET

    def log_message(self, *_):
        pass
