package shop;

import io.lettuce.core.codec.ByteArrayCodec;
import io.lettuce.core.output.ArrayOutput;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.springframework.data.redis.connection.RedisConnectionFactory;
import org.springframework.data.redis.connection.lettuce.LettuceConnection;
import org.springframework.kafka.annotation.KafkaListener;
import org.springframework.stereotype.Component;
import tools.jackson.databind.json.JsonMapper;

/** Adds each paid order to the revenue, exactly once. */
@Component
class Billing {
    private static final String GROUP = "billing";

    private final RedisConnectionFactory redis;
    private final JsonMapper json;

    Billing(RedisConnectionFactory redis, JsonMapper json) {
        this.redis = redis;
        this.json = json;
    }

    @KafkaListener(topics = "orders", groupId = GROUP)
    void bill(ConsumerRecord<String, String> record) {
        OrderPaid event = json.readValue(record.value(), OrderPaid.class);
        String cursor = GROUP + "/" + record.topic() + "/" + record.partition();
        commit(
                List.of("TXN.ADVANCE", cursor, record.offset(), record.offset() + 1),
                List.of("INCRBY", "revenue", event.amount()),
                List.of("MQ.COMMIT", GROUP, record.topic(), record.partition(), record.offset() + 1));
    }

    /** Sends a transaction as one command. Lettuce could split a MULTI between two connections when it reconnects. */
    private void commit(List<?>... commands) {
        var words = new ArrayList<Object>();
        for (List<?> command : commands) {
            words.add(command.size());
            words.addAll(command);
        }
        byte[][] args = words.stream().map(word -> word.toString().getBytes(StandardCharsets.UTF_8)).toArray(byte[][]::new);
        try (var connection = (LettuceConnection) redis.getConnection()) {
            connection.execute("TXN.EXEC", new ArrayOutput<>(ByteArrayCodec.INSTANCE), args);
        }
    }
}
