import java.util.concurrent.atomic.AtomicBoolean;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.*;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * Flink copies the topic "input" to "output" exactly once, with the sink's default transaction timeout of an hour. Its
 * arguments are the brokers, and a record at which it fails once and so returns to its last checkpoint.
 */
public class FlinkJob {
    static final AtomicBoolean hasFailed = new AtomicBoolean();

    public static void main(String[] args) throws Exception {
        var text = new SimpleStringSchema();
        var source = KafkaSource.<String>builder().setBootstrapServers(args[0]).setTopics("input").setGroupId("copier")
                .setValueOnlyDeserializer(text);
        var records = KafkaRecordSerializationSchema.builder().setTopic("output").setValueSerializationSchema(text);
        var sink = KafkaSink.<String>builder().setBootstrapServers(args[0]).setRecordSerializer(records.build())
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE).setTransactionalIdPrefix("copier");
        var flink = StreamExecutionEnvironment.createLocalEnvironment(2).enableCheckpointing(1000);
        flink.fromSource(source.build(), WatermarkStrategy.noWatermarks(), "input")
                .map(record -> {
                    if (record.equals(args[1]) && !hasFailed.getAndSet(true)) {
                        System.err.println("planned failure");
                        throw new IllegalStateException();
                    }
                    return record;
                })
                .sinkTo(sink.build());
        flink.execute();
    }
}
