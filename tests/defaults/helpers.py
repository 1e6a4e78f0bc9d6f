"""What the tests of the default settings share."""

import json
from subprocess import run

from support import HOST
from support.cluster import TIMEOUT_SECONDS
from support.processes import output
from support.redis_client import connect

MIB = 1 << 20


def start_one(new_cluster, *flags):
    cluster = new_cluster(flags, proxied=False, size=1)
    cluster.start_all()
    return cluster


def redis_of(cluster, member=0):
    return connect(f"redis://{cluster.addresses('redis')[member]}")


def triune(cluster, *words, **options):
    """Runs a command that may fail, with no variables but those in `env`."""
    command = [cluster.binary, *map(str, words)]
    return run(command, capture_output=True, text=True, **{"env": {}, "timeout": TIMEOUT_SECONDS, **options})


def status(cluster, *flags):
    return triune(cluster, "status", f"--endpoints={cluster.addresses('admin')[0]}", *flags)


def problems(cluster, *flags):
    """The texts and the advice of all problems, or None if the member does not respond."""
    found = status(cluster, "--json", *flags).stdout
    return " ".join(it["text"] + " " + it["advice"] for it in json.loads(found)["problems"]) if found else None


def port_flags(cluster):
    return [f"--{name}-addr={HOST}:{port}" for name, port in cluster.ports[0].items()]


def issue_certificates(directory):
    """Writes ca.pem, and a certificate of that CA in cert.pem and key.pem, which a member and a client can use."""
    directory.mkdir(exist_ok=True)
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", 90]
    output(*new, "-subj", "/CN=ca", "-keyout", "ca-key.pem", "-out", "ca.pem", cwd=directory)
    extensions = [
        "basicConstraints=CA:FALSE",
        "extendedKeyUsage=serverAuth,clientAuth",
        f"subjectAltName=IP:{HOST},DNS:triune-member",
    ]
    signed = ["-CA", "ca.pem", "-CAkey", "ca-key.pem", *(word for it in extensions for word in ("-addext", it))]
    output(*new, "-subj", "/CN=root", "-keyout", "key.pem", "-out", "cert.pem", *signed, cwd=directory)
    return [f"--tls-{name}={directory}/{name}.pem" for name in ("ca", "cert", "key")]
