"""Sends a request to each address that `triune dev -- COMMAND` provides. It needs only the standard library."""

import os
import socket
import struct
from urllib.parse import urlsplit


def exchange(variable, request, expected):
    address = urlsplit("//" + os.environ[variable].split("://")[-1])
    with socket.create_connection((address.hostname, address.port), timeout=30) as connection:
        connection.sendall(request)
        reply = connection.makefile("rb").read(12)
    assert expected in reply, f"{variable}: {reply}"
    print(variable, "replies")


exchange("REDIS_URL", b"ECHO greeting\r\n", b"$8\r\ngreeting")
exchange("ETCD_ENDPOINTS", b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 200")
# ApiVersions, version 0, without a client ID. The reply repeats the correlation ID, followed by the error code 0.
exchange("KAFKA_BOOTSTRAP_SERVERS", struct.pack(">ihh4sh", 10, 18, 0, b"ping", -1), b"ping\0\0")
