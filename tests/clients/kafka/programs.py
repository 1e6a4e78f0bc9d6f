"""Installs the Kafka client libraries, and builds the program that drives each."""

import sys
from pathlib import Path

from support import install

HERE = Path(__file__).parent


def client_program(name):
    """Returns the command, which takes the arguments ROLE BROKERS TOPIC."""
    match name:
        case "kafkajs":
            modules = install.once("kafka-clients/kafkajs-2.2.4", lambda it: install.npm(it, "kafkajs@2.2.4"))
            return install.node_program(modules, HERE / "with_kafkajs.js")
        case "franz-go":
            directory = f"kafka-clients/franz-go-{install.FRANZ_GO_VERSION}"
            module = install.once(directory, lambda it: install.go_get(it, install.FRANZ_GO))
            return install.go_program(module, HERE / "franz_go.go")
        case "java":
            return install.java_program(install.kafka_java_client(), HERE / "JavaClient.java", "-ea")
    return sys.executable, HERE / f"with_{name.replace('-', '_')}.py"
