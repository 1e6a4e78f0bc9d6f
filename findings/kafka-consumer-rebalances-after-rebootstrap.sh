#!/usr/bin/env bash
# Apache Kafka 4.4.0, broker and Java client: by default, a classic consumer can give up its partitions and join its
# group again after the only broker restarts, although the topic is unchanged and the session has not expired.
# While no broker answers, the client bootstraps again and drops its topic metadata. It then takes the missing
# partitions for a change of the topic. It happens if the outage ends within one call of poll, so long polls show it.
# With metadata.recovery.strategy=none, the consumer keeps its partitions. Four consumers use each strategy.
# Seen: "Request joining group due to: cached metadata has changed from (version8: {t=[NO_RACKS]}) at the beginning of
# the rebalance to (version12: {t=[]})", and "assignments: rebootstrap 8, none 4".
# Needs a JDK (seen with OpenJDK 17) and Maven. Fails if the behaviour changes.
set -euo pipefail
hash javac mvn 2>/dev/null || { apt-get update -q && apt-get install -qy default-jdk-headless maven; } >/dev/null
dir=$(mktemp -d) port=${PORT:-24790} broker="" consumers=""
trap '{ kill -9 $broker $consumers || true; wait; } 2>/dev/null; rm -rf "$dir"' EXIT
cd "$dir"
cat >pom.xml <<'POM'
<project>
<modelVersion>4.0.0</modelVersion><groupId>finding</groupId><artifactId>finding</artifactId><version>1</version>
<dependencies>
<dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.4.0</version></dependency>
<dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
</dependencies>
</project>
POM
mvn -q -B dependency:copy-dependencies -DoutputDirectory=libs >&2
cat >server.properties <<PROPERTIES
process.roles=broker,controller
node.id=1
controller.quorum.voters=1@127.0.0.1:$((port + 1))
controller.listener.names=CONTROLLER
listeners=PLAINTEXT://127.0.0.1:$port,CONTROLLER://127.0.0.1:$((port + 1))
log.dirs=$dir/data
offsets.topic.replication.factor=1
offsets.topic.num.partitions=1
group.initial.rebalance.delay.ms=0
PROPERTIES
cat >Consumers.java <<'JAVA'
import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

public class Consumers {
    public static void main(String[] args) {
        for (var seconds : List.of(3, 5, 7, 11))
            for (var strategy : List.of("rebootstrap", "none"))
                new Thread(() -> consume(args[0], strategy, seconds)).start();
    }

    static void consume(String broker, String strategy, int pollSeconds) {
        // The long session only allows for a slow restart.
        Map<String, Object> settings = Map.of("bootstrap.servers", broker, "group.id", strategy + pollSeconds,
                "metadata.recovery.strategy", strategy, "session.timeout.ms", 280_000);
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of("t"), new ConsumerRebalanceListener() {
            public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                if (!partitions.isEmpty()) System.out.println(strategy + " assigned");
            }

            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}
        });
        while (true) {
            consumer.poll(Duration.ofSeconds(pollSeconds));
            consumer.commitAsync((offsets, error) -> {
                if (error == null && !offsets.isEmpty()) System.out.println(strategy + " committed");
            });
        }
    }
}
JAVA
java=(java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp 'libs/*')
count() { grep -c "^$1" events || true; }
await_commits() {
    for strategy in rebootstrap none; do
        local wanted=$(($(count "$strategy committed") + 12)) deadline=$((SECONDS + 280))
        until (($(count "$strategy committed") >= wanted)); do ((SECONDS < deadline)) && sleep 1 || exit 1; done
    done
}

"${java[@]}" kafka.tools.StorageTool format -t dHJpdW5lLWJlbmNobWFyaw -c server.properties &>broker.log
"${java[@]}" kafka.Kafka server.properties &>>broker.log &
broker=$!
touch events
"${java[@]}" Consumers.java "127.0.0.1:$port" >>events 2>consumers.log &
consumers=$!
await_commits
kill $broker
wait $broker || true
"${java[@]}" kafka.Kafka server.properties &>>broker.log &
broker=$!
await_commits

grep -o 'Request joining group due to: cached metadata has changed.*' consumers.log || true
echo "assignments: rebootstrap $(count "rebootstrap assigned"), none $(count "none assigned")"
(($(count "rebootstrap assigned") > 4 && $(count "none assigned") == 4))
