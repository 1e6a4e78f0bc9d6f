package shop;

import io.lettuce.core.codec.ByteArrayCodec;
import io.lettuce.core.output.ArrayOutput;
import io.lettuce.core.output.IntegerOutput;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import org.apache.kafka.clients.consumer.Consumer;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.TopicPartition;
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
    /** Each partition's committed offset, as this process has last read or set it. */
    private final Map<TopicPartition, Long> expected = new ConcurrentHashMap<>();

    Billing(RedisConnectionFactory redis, JsonMapper json) {
        this.redis = redis;
        this.json = json;
    }

    // With more records in a poll, Spring would still deliver the rest of them after a seek.
    @KafkaListener(topics = "orders", groupId = GROUP, properties = "max.poll.records=1")
    void bill(ConsumerRecord<String, String> record, Consumer<?, ?> consumer) {
        OrderPaid event = json.readValue(record.value(), OrderPaid.class);
        var partition = new TopicPartition(record.topic(), record.partition());
        long next = record.offset() + 1;
        long guard = expected.getOrDefault(partition, record.offset());
        if (commit(
                List.of("INCRBY", "revenue", event.amount()),
                List.of("MQ.COMMIT", GROUP, record.topic(), record.partition(), next, "IF", guard))) {
            expected.put(partition, next);
            return;
        }
        long committed = committedOffset(partition);
        if (committed >= 0) {
            consumer.seek(partition, committed);
        } else {
            consumer.seekToBeginning(List.of(partition));
        }
        expected.put(partition, committed);
    }

    /**
     * Sends a transaction as one command, and returns false if a guard has failed. Lettuce could split a MULTI between
     * two connections when it reconnects.
     */
    private boolean commit(List<?>... commands) {
        var words = new ArrayList<Object>();
        for (List<?> command : commands) {
            words.add(command.size());
            words.addAll(command);
        }
        try (var connection = (LettuceConnection) redis.getConnection()) {
            Object reply = connection.execute("TXN.EXEC", new ArrayOutput<>(ByteArrayCodec.INSTANCE), encode(words));
            // Lettuce turns a null reply into a list that is empty, or has only a null.
            return reply instanceof List<?> replies && replies.stream().anyMatch(each -> each != null);
        }
    }

    private long committedOffset(TopicPartition partition) {
        byte[][] args = encode(List.of(GROUP, partition.topic(), partition.partition()));
        try (var connection = (LettuceConnection) redis.getConnection()) {
            return (Long) connection.execute("MQ.OFFSET", new IntegerOutput<>(ByteArrayCodec.INSTANCE), args);
        }
    }

    private static byte[][] encode(List<?> words) {
        return words.stream().map(word -> word.toString().getBytes(StandardCharsets.UTF_8)).toArray(byte[][]::new);
    }
}
