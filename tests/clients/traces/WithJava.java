import java.sql.DriverManager;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** Usage: WithJava JDBC_URL BROKER. An application that knows nothing of traces: the agent instruments it. */
public class WithJava {
    public static void main(String[] arguments) throws Exception {
        try (var connection = DriverManager.getConnection(arguments[0])) {
            placeOrder(connection);
        }
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[1], "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(List.of(new TopicPartition("java", 0)));
            for (int consumed = 0; consumed < 2; ) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(record.value());
                    consumed++;
                }
            }
        }
    }

    /** The agent makes a span of this method, as it would of the handler of a web request. */
    static void placeOrder(java.sql.Connection connection) throws Exception {
        try (var insert = connection.prepareStatement("INSERT INTO java_orders VALUES (?)")) {
            insert.setInt(1, 42);
            insert.execute();
        }
        try (var statement = connection.createStatement()) {
            statement.execute("SELECT triune.publish('java', '42', 'paid')");
        }
    }
}
