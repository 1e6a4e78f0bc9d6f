"""Single Kafka requests in kafka-python's encoding.

A producer or a consumer would split them, or hide a rejection by retrying.
"""

from kafka import errors
from kafka.protocol.admin import CreateTopicsRequest
from kafka.protocol.consumer import OffsetCommitRequest
from kafka.protocol.parser import KafkaProtocol
from kafka.protocol.producer import InitProducerIdRequest, ProduceRequest
from kafka.record.memory_records import MemoryRecordsBuilder

from limits.helpers import MIB, dial

HOUR_MS = 3_600_000
# kafka-python has no names for these.
NEWER_ERRORS = {128: "INVALID_REGULAR_EXPRESSION", 133: "SHARE_SESSION_LIMIT_REACHED"}


class Broker:
    """One connection."""

    def __init__(self, cluster, member):
        self.cluster, self.member = cluster, member
        self.socket = dial(cluster, member, "kafka")
        self.protocol = KafkaProtocol()

    @classmethod
    def start(cls, cluster, *flags):
        """Starts the members, and connects to the leader."""
        cluster.flags += flags
        cluster.start_all()
        return cls(cluster, cluster.leader())

    def another(self):
        return Broker(self.cluster, self.member)

    def send(self, request):
        self.socket.sendall(self.encode(request))

    def encode(self, request):
        """Returns the bytes of the next request, which the caller must send."""
        self.protocol.send_request(request)
        return self.protocol.send_bytes()

    def receive(self):
        while data := self.socket.recv(MIB):
            for _, response in self.protocol.receive_bytes(data):
                return response
        raise ConnectionError("the connection is closed")

    def call(self, request):
        """Raises the error of the response as a whole. The caller checks its parts."""
        self.send(request)
        response = self.receive()
        raise_for(getattr(response, "error_code", 0))
        return response

    def create(self, names, partitions=1, settings=()):
        """Creates topics, and returns their ids."""
        topics = [(name, partitions, -1, [], list(settings)) for name in names]
        results = self.call(CreateTopicsRequest[7](topics=topics, timeout_ms=HOUR_MS)).topics
        raise_for_each(results)
        return [result.topic_id for result in results]

    def producer(self, transactional_id=None, timeout_ms=HOUR_MS):
        """Returns a producer's id and epoch."""
        response = self.call(InitProducerIdRequest[1](transactional_id, timeout_ms))
        return response.producer_id, response.producer_epoch


def raise_for(code):
    if code:
        raise RuntimeError(NEWER_ERRORS.get(code) or errors.for_code(code).message)


def raise_for_each(results):
    for result in results:
        raise_for(result.error_code)


def batch(value, compression=0, count=1, **producer):
    builder = MemoryRecordsBuilder(2, compression, 64 * MIB, **producer)
    for _ in range(count):
        builder.append(None, None, value)
    builder.close()
    return bytes(builder.buffer())


def produce(broker, topic, batches):
    """Sends one batch to each partition, in one request."""
    response = broker.call(ProduceRequest[7](None, -1, HOUR_MS, [(topic, list(enumerate(batches)))]))
    raise_for_each(response.responses[0].partition_responses)


def commit(broker, group, partitions, metadata, topic="t"):
    offsets = [(partition, 0, metadata) for partition in partitions]
    raise_for_each(broker.call(OffsetCommitRequest[5](group, -1, "", [(topic, offsets)])).topics[0].partitions)
