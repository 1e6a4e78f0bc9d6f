"""Apache Kafka's own programs against a running cluster."""

import json
import re
import subprocess

import pytest

from clients.kafka.tools import GROUP_CASES, command, fill, output_of, tool, triune

pytestmark = [*GROUP_CASES, pytest.mark.usefixtures("kafka_tools")]


def events(output, *names):
    """The JSON lines of a verifiable client. The last line may be incomplete."""
    return [event for event in map(json.loads, output.split("\n")[:-1]) if event["name"] in names]


def test_producer_and_consumer(cluster):
    def records(output, name):
        return sorted((event["partition"], event["offset"], event["value"]) for event in events(output, name))

    output = tool(
        cluster, "VerifiableProducer --topic verified --max-messages 2000 --repeating-keys 50", '"acked":2000'
    )
    for protocol in "classic", "consumer":
        options = f"--group-id {protocol} --group-protocol {protocol} --max-messages 2000 --verbose"
        read = tool(cluster, f"VerifiableConsumer --topic verified {options}")
        assert records(read, "record_data") == records(output, "producer_send_success")
        assert {event["success"] for event in events(read, "offsets_committed")} == {True}


def test_rolling_migration(cluster):
    def start(name, protocol, assignor="RangeAssignor"):
        options = f"--group-protocol {protocol} --assignment-strategy org.apache.kafka.clients.consumer.{assignor}"
        cluster.spawn(name, command(cluster, f"VerifiableConsumer --topic rolling --group-id rolling {options}"))

    def stop(name):
        cluster.processes[name].terminate()
        cluster.processes.pop(name).wait(60)

    def owned(name):
        partitions, output = set(), (cluster.directory / f"{name}.out").read_text()
        for event in events(output, "partitions_assigned", "partitions_revoked"):
            named = {partition["partition"] for partition in event["partitions"]}
            partitions = partitions | named if event["name"] == "partitions_assigned" else partitions - named
        return partitions

    def await_shares(*names):
        def is_shared():
            shares = [owned(name) for name in names]
            return all(shares) and sorted(index for share in shares for index in share) == [0, 1, 2, 3]

        cluster.until(f"{names} share the partitions", is_shared)

    fill(cluster, "rolling", 10, partitions=4)
    start("old", "classic", "CooperativeStickyAssignor")
    await_shares("old")
    start("new", "consumer")
    await_shares("old", "new")
    stop("old")
    start("eager", "classic")
    await_shares("new", "eager")
    stop("new")
    await_shares("eager")
    stop("eager")


def test_transactional_copier(cluster):
    lines = fill(cluster, "input", 2000)
    for name, mode in ("assigned", ""), ("grouped", "--group-mode --use-group-metadata"):
        triune(cluster, f"topic create {name} --partitions 1")
        options = f"--input-topic input --input-partition 0 --output-topic {name} {mode}"
        options += f" --consumer-group {name} --transactional-id {name} --transaction-size 100 --enable-random-aborts"
        tool(cluster, f"TransactionalMessageCopier --broker-list @ {options}")
        assert triune(cluster, f"consume {name}") == lines
    assert "assigned" not in tool(cluster, "TransactionsCommand list --transactional-id-pattern gr.*", "grouped")
    tool(cluster, "TransactionsCommand describe --transactional-id grouped", "CompleteCommit")
    tool(cluster, "TransactionsCommand describe-producers --topic grouped --partition 0", r"\n\d+")


def test_end_to_end_latency(cluster):
    tool(
        cluster,
        "EndToEndLatency --topic latency --num-records 500 --producer-acks all --record-size 100",
        "Percentiles",
    )


def test_topics(cluster):
    tool(
        cluster, "TopicCommand --create --topic a --partitions 2 --replication-factor 3 --config min.insync.replicas=2"
    )
    tool(cluster, "TopicCommand --alter --topic a --partitions 3")
    tool(cluster, "TopicCommand --describe", "PartitionCount: 3", "min.insync.replicas=2", r"Isr: \d,\d,\d")
    tool(cluster, "LeaderElectionCommand --election-type preferred --topic a --partition 0", "already elected")
    plan = cluster.directory / "reassign.json"
    plan.write_text(json.dumps({"version": 1, "partitions": [{"topic": "a", "partition": 1, "replicas": [3, 1]}]}))
    reassign = f"ReassignPartitionsCommand --reassignment-json-file {plan}"
    tool(cluster, f"{reassign} --execute --throttle 1000000", "Successfully started")
    tool(cluster, f"{reassign} --verify", "a-1 is completed", "Clearing topic-level throttles")
    tool(cluster, "TopicCommand --delete --topic a")
    assert "a" not in tool(cluster, "TopicCommand --list").split()


def test_configs(cluster):
    fill(cluster, "configured", 1)
    tool(cluster, "ConfigCommand --alter --topic configured --add-config retention.ms=5000000,flush.messages=1")
    tool(cluster, "ConfigCommand --describe --topic configured", "retention.ms=5000000", "flush.messages=1")
    tool(cluster, "ConfigCommand --describe --broker 1 --all", "num.partitions=4")
    tool(cluster, "ConfigCommand --alter --broker-defaults --add-config log.roll.ms=7000000")
    tool(cluster, "ConfigCommand --describe --broker-defaults", "log.roll.ms=7000000")
    tool(cluster, "ConfigCommand --alter --broker-defaults --delete-config log.roll.ms")


def test_quotas(cluster):
    tool(cluster, "ConfigCommand --alter --client slow --add-config producer_byte_rate=100000")
    tool(cluster, "ConfigCommand --describe --entity-type clients", "'slow' are producer_byte_rate=100000")
    fill(cluster, "limited", 1)
    options = "--num-records 800 --record-size 1000 --throughput -1 --command-property client.id=slow --print-metrics"
    output = tool(cluster, f"ProducerPerformance --topic limited {options}", r"produce-throttle-time-max.*: [1-9]")
    assert float(re.search(r"800 records sent, ([\d.]+)", output)[1]) < 125, output


def test_codecs(cluster):
    """The Java client writes each codec, and reads what compaction has made of it."""
    triune(cluster, "topic create table --partitions 1 --set cleanup.policy=compact --set max.compaction.lag.ms=1")
    names = ["gzip", "snappy", "lz4", "zstd"]
    for codec in names:
        options = f"--compression-codec {codec} --reader-property parse.key=true"
        tool(cluster, f"ConsoleProducer --topic table {options}", stdin=f"{codec}\told\n" * 500 + f"{codec}\t{codec}\n")
    cluster.until("the topic is compacted", lambda: triune(cluster, "consume table").split() == names)
    assert tool(cluster, "ConsoleConsumer --topic table --from-beginning --max-messages 4").split()[-4:] == names


def test_offsets(cluster):
    fill(cluster, "log", 10)
    tool(cluster, "ConsumerPerformance --topic log --group readers --num-records 10 --timeout 60000", ", 10, ")
    tool(cluster, "GroupsCommand --list", r"readers\s+Classic")
    group = "ConsumerGroupCommand --group readers"
    tool(cluster, f"{group} --reset-offsets --topic log --to-offset 4 --execute")
    tool(cluster, f"{group} --describe", r"log\s+0\s+4\s+10\s+6")
    formatter = "--formatter org.apache.kafka.tools.consumer.OffsetsMessageFormatter"
    commits = f"ConsoleConsumer --topic __consumer_offsets --from-beginning --timeout-ms 10000 {formatter}"
    tool(cluster, commits, r'"group":"readers","topic":"log","partition":0.*"offset":4,')
    tool(cluster, f"{group} --delete-offsets --topic log", "Successful")
    tool(cluster, f"{group} --delete", "was successful")
    request = cluster.directory / "delete.json"
    request.write_text(json.dumps({"version": 1, "partitions": [{"topic": "log", "partition": 0, "offset": 3}]}))
    tool(cluster, f"DeleteRecordsCommand --offset-json-file {request}", "low_watermark: 3")
    tool(cluster, "GetOffsetShell --topic log --time earliest-local", "log:0:3")
    tool(cluster, "LogDirsCommand --describe --topic-list log", '"size":[1-9]')


def test_brokers(cluster):
    tool(cluster, "ClusterTool list-endpoints --bootstrap-server @", "RACK3")
    tool(cluster, "BrokerApiVersionsCommand", r"Fetch\(1\): 4 to 18")
    tool(cluster, "FeatureCommand describe", "transaction.version", r"metadata.version.*Level: 4\.4")
    tool(cluster, "MetadataQuorumCommand describe --status", r"LeaderId:\s+[1-3]")
    status = "MetadataQuorumCommand describe --status"
    cluster.until("no follower lags", lambda: re.search(r"MaxFollowerLag:\s+0", tool(cluster, status)))
    tool(cluster, "ReassignPartitionsCommand --list", "No partition reassignments")


def test_acls(cluster):
    def etcdctl(line):
        output_of(["etcdctl", f"--endpoints={','.join(cluster.addresses('etcd'))}", *line.split()])

    def login(user):
        module = "org.apache.kafka.common.security.scram.ScramLoginModule"
        settings = cluster.directory / f"{user}.properties"
        settings.write_text(f"""
            security.protocol=SASL_PLAINTEXT
            sasl.mechanism=SCRAM-SHA-512
            sasl.jaas.config={module} required username="{user}" password="secret";
        """)
        return f"--command-config {settings}"

    def says(line, text):
        done = subprocess.run(command(cluster, line), input="paid\n", capture_output=True, text=True, timeout=300)
        return text in done.stdout + done.stderr

    root, ben = login("root"), login("ben")
    assert says("AclCommand --list", "SecurityDisabledException")
    etcdctl("user add root:secret")
    etcdctl("auth enable")
    tool(cluster, f"ConfigCommand {root} --alter --user ben --add-config SCRAM-SHA-512=[password=secret]")
    shop = "--topic shop. --resource-pattern-type prefixed"
    tool(cluster, f"AclCommand {root} --add --allow-principal User:ben --producer --consumer --group shop. {shop}")
    listing = f"AclCommand {root} --list --topic shop.orders --resource-pattern-type match"
    operations = re.findall(
        r"principal=User:ben, host=\*, operation=(\w+), permissionType=ALLOW", tool(cluster, listing)
    )
    assert sorted(operations) == ["CREATE", "DESCRIBE", "READ", "WRITE"], operations
    produce = f"ConsoleProducer {ben} --sync --topic"
    tool(cluster, f"{produce} shop.orders", stdin="paid\n")
    tool(
        cluster,
        f"ConsoleConsumer {ben} --topic shop.orders --group shop.billing --from-beginning --max-messages 1",
        "paid",
    )
    assert says(f"{produce} other", "TopicAuthorizationException")
    assert says(f"AclCommand {ben} --list", "ClusterAuthorizationException")
    assert says(f"AclCommand {root} --add --deny-principal User:ben {shop}", "only ALLOW is supported")
    tool(cluster, f"AclCommand {root} --remove --force {shop}")
    assert "User:ben" not in tool(cluster, listing)
    assert says(f"{produce} shop.orders", "TopicAuthorizationException")
    etcdctl("--user root:secret auth disable")
