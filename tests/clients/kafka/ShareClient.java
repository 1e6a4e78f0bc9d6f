import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Apache Kafka's share consumer. Its arguments are the brokers, the name of the group and of its topic, the acquire mode,
 * and optionally "renew". It runs until it gets any input.
 *
 * <p>The values are numbers, and their last digit decides: 0 is rejected, 1 is always released, 2 is released once, and
 * the rest is accepted. With "renew", a 3 is renewed first. It prints "took N" before it accepts a record, and
 * "accepted N" once the broker has confirmed that.
 */
public class ShareClient {
    public static void main(String[] args) throws Exception {
        var settings = new Properties();
        settings.putAll(Map.of("bootstrap.servers", args[0], "group.id", args[1], "share.acquire.mode", args[2]));
        settings.putAll(Map.of("share.acknowledgement.mode", "explicit", "max.poll.records", "20"));
        // commitSync waits for the fetch that is under way at each broker.
        settings.put("fetch.max.wait.ms", "50");
        boolean renews = args.length > 3;
        var renewed = new HashSet<Integer>();
        try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(args[1]));
            while (System.in.available() == 0) {
                var records = consumer.poll(Duration.ofMillis(200));
                if (args[2].equals("record_limit") && records.count() > 20) {
                    throw new AssertionError(records.count() + " records exceed the limit");
                }
                var taken = new ArrayList<ConsumerRecord<String, String>>();
                for (var record : records) {
                    int number = Integer.parseInt(record.value());
                    boolean isFirst = record.deliveryCount().get() == 1;
                    if (renewed.contains(number) && !isFirst) {
                        throw new AssertionError("the lock of " + number + " was not renewed");
                    }
                    var verdict = switch (number % 10) {
                        case 0 -> AcknowledgeType.REJECT;
                        case 1 -> AcknowledgeType.RELEASE;
                        case 2 -> isFirst ? AcknowledgeType.RELEASE : AcknowledgeType.ACCEPT;
                        case 3 -> renews && renewed.add(number) ? AcknowledgeType.RENEW : AcknowledgeType.ACCEPT;
                        default -> AcknowledgeType.ACCEPT;
                    };
                    if (verdict == AcknowledgeType.ACCEPT) {
                        System.out.println("took " + number);
                        taken.add(record);
                    }
                    consumer.acknowledge(record, verdict);
                }
                consumer.commitSync().forEach((partition, error) -> taken.stream()
                        .filter(record -> error.isEmpty() && record.partition() == partition.partition())
                        .forEach(record -> System.out.println("accepted " + record.value())));
            }
        }
    }
}
