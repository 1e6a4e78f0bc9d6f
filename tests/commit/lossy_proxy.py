"""A proxy for the Redis port that loses the replies of transactions."""

import itertools
import socket
import threading
from contextlib import suppress

from support import HOST
from support.cluster import background


def read_value(stream):
    """Returns the bytes of one RESP value. Raises `ConnectionError` at the end of the stream."""
    line = stream.readline()
    if not line.endswith(b"\r\n"):
        raise ConnectionError
    kind = line[:1]
    if kind in b"$=!" and (size := int(line[1:])) >= 0:
        return line + stream.read(size + 2)
    if kind in b"*~>%":
        return line + b"".join(read_value(stream) for _ in range(int(line[1:]) * (2 if kind == b"%" else 1)))
    return line


class LossyProxy:
    """Connects each client to the next member that is ready, as a load balancer does.

    `drops` gets the number of each successful reply to EXEC. If it returns true, the connection closes in its place.
    """

    def __init__(self, cluster, drops):
        self.cluster, self.drops = cluster, drops
        self.port = next(cluster.free_ports)
        self.replies = self.dropped = 0
        self.lock, self.turns = threading.Lock(), itertools.cycle(cluster.members)

    def __enter__(self):
        self.listener = socket.create_server((HOST, self.port))
        background(self._accept)
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                background(self._serve, self.listener.accept()[0])

    def _dial(self):
        members = [next(self.turns) for _ in range(len(self.cluster.members) + 1)]
        member = next((it for it in members if self.cluster.page(it, "/readyz")), members[0])
        return socket.create_connection((HOST, self.cluster.ports[member]["redis"]))

    def _serve(self, near):
        with suppress(OSError), near, self._dial() as far, far.makefile("rb") as replies:
            for end in near, far:
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            requests = background(self._forward_requests, near, far)
            try:
                self._forward_replies(replies, near)
            finally:
                shut_down(near, far)
                requests.join()

    def _forward_requests(self, near, far):
        with suppress(OSError):
            while chunk := near.recv(1 << 16):
                far.sendall(chunk)
        shut_down(near, far)

    def _forward_replies(self, replies, near):
        previous = None
        while True:
            reply = read_value(replies)
            if previous == b"+QUEUED\r\n" and reply.startswith(b"*") and self._drops_next():
                return
            near.sendall(reply)
            previous = reply

    def _drops_next(self):
        with self.lock:
            is_dropped = self.drops(self.replies)
            self.replies += 1
            self.dropped += is_dropped
            return is_dropped


def shut_down(*sockets):
    for end in sockets:
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
