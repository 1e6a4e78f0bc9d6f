"""Sends a request to each address that `triune dev -- COMMAND` provides. It needs only the standard library."""

import os
import socket
import struct
from urllib.parse import urlsplit


def address_in(variable):
    address = urlsplit("//" + os.environ[variable].split("://")[-1])
    return address.hostname, address.port


def exchange(address, request, expected, skipped=0):
    """The reply must continue with `expected` after its first `skipped` bytes."""
    with socket.create_connection(address, timeout=30) as connection:
        connection.sendall(request)
        reply = connection.makefile("rb").read(skipped + len(expected))
    assert reply[skipped:] == expected, f"{address}: {reply}"
    print(address, "replies")


exchange(address_in("REDIS_URL"), b"PING\r\n", b"+PONG")
exchange(address_in("ETCD_ENDPOINTS"), b"GET /readyz HTTP/1.1\r\nHost: localhost\r\n\r\n", b"HTTP/1.1 200")

# Metadata, version 1, without a client ID or topics. The first broker must have the address that we used. It follows
# the size, the correlation ID, the number of brokers and the broker's ID.
host, port = address_in("KAFKA_BOOTSTRAP_SERVERS")
broker = struct.pack(">h", len(host)) + host.encode() + struct.pack(">i", port)
exchange((host, port), struct.pack(">ihhihi", 14, 3, 1, 0, -1, 0), broker, skipped=16)
