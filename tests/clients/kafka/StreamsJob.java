import java.util.*;
import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;

/**
 * Kafka Streams counts the numbers in the topic "input" by their last digit. For each number it writes "NUMBER:COUNT" to
 * "output". Its arguments are the brokers, a directory for its state, and a number at which it fails once.
 */
public class StreamsJob {
    static class PlannedFailure extends RuntimeException {}

    public static void main(String[] args) {
        var settings = new Properties();
        settings.putAll(Map.of("bootstrap.servers", args[0], "state.dir", args[1], "application.id", "counter"));
        settings.putAll(Map.of("processing.guarantee", "exactly_once_v2", "num.stream.threads", 2));
        settings.putAll(Map.of("default.key.serde", Serdes.StringSerde.class, "default.value.serde", Serdes.StringSerde.class));
        // The cache would merge the updates of a key.
        settings.put("statestore.cache.max.bytes", 0);
        var hasFailed = new AtomicBoolean();
        var builder = new StreamsBuilder();
        builder.<String, String>stream("input")
                .groupBy((key, number) -> number.substring(number.length() - 1))
                .aggregate(() -> ":0", (digit, number, last) -> number + ":" + (Long.parseLong(last.split(":")[1]) + 1))
                .toStream()
                .peek((digit, update) -> {
                    // The store has counted the number already, so Streams must restore it from the changelog.
                    if (update.startsWith(args[2] + ":") && !hasFailed.getAndSet(true)) {
                        System.err.println("planned failure");
                        throw new PlannedFailure();
                    }
                })
                .to("output");
        var streams = new KafkaStreams(builder.build(), settings);
        streams.setUncaughtExceptionHandler(error -> error.getCause() instanceof PlannedFailure
                ? StreamThreadExceptionResponse.REPLACE_THREAD
                : StreamThreadExceptionResponse.SHUTDOWN_CLIENT);
        streams.start();
    }
}
