import java.time.Duration;
import java.util.List;
import java.util.Properties;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The Java client of `test_single_sign_on.py`, which describes the arguments. It fetches its tokens itself. */
public class WithJava {
    public static void main(String[] arguments) throws Exception {
        String name = arguments[0], tokenUrl = arguments[2];
        System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", tokenUrl);
        var settings = new Properties();
        settings.put("bootstrap.servers", arguments[1]);
        settings.put("security.protocol", "SASL_PLAINTEXT");
        settings.put("sasl.mechanism", "OAUTHBEARER");
        settings.put("sasl.jaas.config", "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required;");
        settings.put("sasl.login.callback.handler.class", "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginCallbackHandler");
        settings.put("sasl.oauthbearer.token.endpoint.url", tokenUrl);
        settings.put("sasl.oauthbearer.client.credentials.client.id", name);
        settings.put("sasl.oauthbearer.client.credentials.client.secret", "unused");
        // A token is renewed in time although it is very short.
        settings.put("sasl.login.refresh.window.factor", "0.5");
        settings.put("group.id", name);
        settings.put("auto.offset.reset", "earliest");

        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
                var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(name));
            long end = System.nanoTime() + Duration.ofSeconds(Long.parseLong(arguments[3])).toNanos();
            while (System.nanoTime() < end) {
                producer.send(new ProducerRecord<>(name, "value")).get();
                if (consumer.poll(Duration.ofSeconds(30)).count() != 1) {
                    throw new AssertionError("the consumer did not get the record");
                }
                Thread.sleep(500);
            }
        }
    }
}
