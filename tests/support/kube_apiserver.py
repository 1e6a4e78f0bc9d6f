"""Starts a real kube-apiserver. The fixture `kubernetes_bin` installs it."""

import json
import ssl
import urllib.request
from contextlib import suppress
from subprocess import run

from support import HOST

TOKEN = "admin"


def prepare(directory, etcd_addresses, port):
    """Writes the server's files, and returns the command that starts it in `directory`. `TOKEN` has all permissions."""
    (directory / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
    run(["openssl", "genrsa", "-out", directory / "accounts.pem", "2048"], check=True, capture_output=True)
    servers = ",".join(f"http://{address}" for address in etcd_addresses)
    return f"""kube-apiserver --etcd-servers={servers} --secure-port={port} --advertise-address={HOST}
        --cert-dir=certificates --token-auth-file=tokens --service-cluster-ip-range=10.1.0.0/24
        --service-account-issuer=https://{HOST}:{port} --service-account-key-file=accounts.pem
        --service-account-signing-key-file=accounts.pem --endpoint-reconciler-type=none""".split()


class ApiServer:
    """Runs among the processes of the `Cluster` `host`. `url` is also the issuer of its tokens."""

    def __init__(self, host, etcd_addresses, *flags):
        port = next(host.free_ports)
        self.url, self.ca = f"https://{HOST}:{port}", host.directory / "certificates/apiserver.crt"
        command = [*prepare(host.directory, etcd_addresses, port), f"--bind-address={HOST}", *flags]
        host.spawn("kube-apiserver", command, cwd=host.directory)

    def call(self, path, body=None):
        """Returns the JSON of the response, or None if the call fails."""
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        request = urllib.request.Request(self.url + path, body and json.dumps(body).encode(), headers)
        with suppress(OSError):
            tls = ssl.create_default_context(cafile=self.ca)
            with urllib.request.urlopen(request, context=tls, timeout=10) as response:
                return json.load(response)
