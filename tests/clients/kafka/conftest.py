import pytest

from clients.kafka.tools import install_kafka, started
from support import install


@pytest.fixture
def kafka_tools(monkeypatch):
    """Installs Apache Kafka's command-line tools, which find their jars through KAFKA_PATH."""
    monkeypatch.setenv("KAFKA_PATH", str(install_kafka(install.KAFKA_VERSION)))


@pytest.fixture
def cluster(enter, data_groups):
    """Three running brokers, each in its own rack."""
    return enter(started(data_groups))
