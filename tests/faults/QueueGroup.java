import java.time.Duration;
import java.util.*;
import java.util.stream.Collectors;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Usage: QueueGroup BROKERS TOPIC NAME. The role `group` of queue_clients.py, with Apache Kafka's client. */
public class QueueGroup {
    static volatile boolean running = true;

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> {
            error.printStackTrace();
            System.exit(1);
        });
        for (var member : List.of("0", "1")) new Thread(() -> consume(args[0], args[1], args[2], member)).start();
        System.in.read();
        running = false;
    }

    static void consume(String brokers, String topic, String group, String member) {
        var protocol = System.getenv().getOrDefault("GROUP_PROTOCOL", "classic");
        var settings = new HashMap<String, Object>(Map.of("bootstrap.servers", brokers, "group.id", group,
                "group.protocol", protocol, "auto.offset.reset", "earliest", "auto.commit.interval.ms", 500,
                "isolation.level", "read_committed"));
        // By default the client forgets its topics while all brokers are down, and takes that for a change of the topic.
        settings.put("metadata.recovery.strategy", "none");
        if (protocol.equals("classic")) settings.put("heartbeat.interval.ms", 500);
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic), new ConsumerRebalanceListener() {
                public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                    rebalanced(member, " +", partitions);
                }

                public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
                    rebalanced(member, " -", partitions);
                }
            });
            while (running) {
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    var value = record.value().split(" ");
                    System.out.println(String.format(
                            "read %d %d %s %s %s", record.partition(), record.offset(), record.key(), value[0], value[1]));
                }
            }
        }
    }

    static void rebalanced(String member, String sign, Collection<TopicPartition> partitions) {
        var changes = partitions.stream().map(each -> sign + each.partition()).collect(Collectors.joining());
        System.out.println("rebalance " + member + changes);
    }
}
