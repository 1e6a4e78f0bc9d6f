import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Usage: FailoverClient producer|consumer BROKERS TOPIC. The same as failover_client.py, with Apache Kafka's client. */
public class FailoverClient {
    public static void main(String[] args) throws InterruptedException {
        if (args[0].equals("producer")) produce(args[1], args[2]);
        else consume(args[1], args[2]);
    }

    static void produce(String brokers, String topic) throws InterruptedException {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers);
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        while (true) {
            var value = System.nanoTime() + " java";
            producer.send(new ProducerRecord<>(topic, value), (stored, error) -> {
                if (error != null) {
                    error.printStackTrace();
                    System.exit(1);
                }
                report(value);
            });
            Thread.sleep(5);
        }
    }

    static void consume(String brokers, String topic) {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", brokers, "group.id", topic + "-java", "auto.offset.reset", "earliest");
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) {
            for (var record : consumer.poll(Duration.ofSeconds(1))) report(record.value());
        }
    }

    /** On Linux, `nanoTime` is the monotonic clock that all processes share. */
    static void report(String value) {
        System.out.println(System.nanoTime() + " " + value);
    }
}
