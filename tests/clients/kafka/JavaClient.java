import java.time.Duration;
import java.util.*;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;

/** Apache Kafka's client as a producer or a group consumer. test_clients.py describes the interface. */
public class JavaClient {
    public static void main(String[] args) throws Exception {
        if (args[0].equals("produce")) {
            produce(args[1], args[2]);
        } else if (args[0].equals("follow")) {
            follow(args[1], args[2], args[3]);
        } else if (args[0].equals("copy")) {
            copy(args[1], args[2], args[2] + "-copy");
        } else {
            consume(args[1], args[2]);
            administer(args[1], args[2]);
            restartStaticMember(args[1]);
        }
    }

    static void produce(String brokers, String topic) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            var sent = new ArrayList<Future<?>>();
            new Scanner(System.in).forEachRemaining(line -> sent.add(producer.send(new ProducerRecord<>(topic, line))));
            for (var result : sent) result.get();
        }
    }

    static void consume(String brokers, String topic) {
        Map<String, Object> settings =
                Map.of("bootstrap.servers", brokers, "group.id", topic, "auto.offset.reset", "earliest");
        var inputEnded = endOfInput();
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(topic), new ConsumerRebalanceListener() {
                public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                    System.err.println("assigned: " + partitions);
                }

                public void onPartitionsRevoked(Collection<TopicPartition> partitions) {}
            });
            while (!inputEnded.isDone()) {
                consumer.poll(Duration.ofMillis(200)).forEach(record -> System.out.println(record.value()));
                consumer.commitSync();
            }
        }
    }

    /** Has the default settings, and so commits by itself. ../test_restore.py uses it. */
    static void follow(String brokers, String topic, String protocol) {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "group.id", topic, "group.protocol", protocol);
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(topic));
        while (true) consumer.poll(Duration.ofMillis(200)).forEach(record -> System.out.println(record.value()));
    }

    static void copy(String brokers, String topic, String copy) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "transactional.id", copy, "group.id", copy,
                "auto.offset.reset", "earliest", "enable.auto.commit", false, "isolation.level", "read_committed",
                "group.protocol", "consumer");
        var inputEnded = endOfInput();
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
                var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            producer.initTransactions();
            consumer.subscribe(List.of(topic));
            while (!inputEnded.isDone()) {
                var records = consumer.poll(Duration.ofMillis(200));
                if (records.isEmpty()) continue;
                for (var end : List.<Runnable>of(producer::abortTransaction, producer::commitTransaction)) {
                    producer.beginTransaction();
                    records.forEach(record -> producer.send(new ProducerRecord<>(copy, record.value())));
                    producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
                    producer.flush();
                    end.run();
                }
            }
            describeCopier(brokers, copy);
        }
    }

    static void describeCopier(String brokers, String copy) throws Exception {
        try (var admin = Admin.create(Map.of("bootstrap.servers", brokers))) {
            var group = admin.describeConsumerGroups(List.of(copy)).all().get().get(copy);
            assert group.members().iterator().next().targetAssignment().get().topicPartitions().size() == 2;
            assert admin.describeTransactions(List.of(copy)).description(copy).get().producerEpoch() > 1;
            assert admin.listTransactions().all().get().stream().anyMatch(it -> it.transactionalId().equals(copy));
        }
    }

    static Future<Void> endOfInput() {
        return CompletableFuture.runAsync(() -> new Scanner(System.in).hasNext(), task -> {
            var thread = new Thread(task);
            thread.setDaemon(true);
            thread.start();
        });
    }

    /** A static member changes its protocol and restarts as the leader. Then it must still notice a new partition. */
    static void restartStaticMember(String brokers) throws Exception {
        try (var admin = Admin.create(Map.of("bootstrap.servers", brokers))) {
            var topic = "static-" + UUID.randomUUID();
            admin.createTopics(List.of(new NewTopic(topic, 1, (short) 3))).all().get();
            var protocols = List.of("consumer", "classic", "classic");
            for (int run = 0; run < protocols.size(); run++) {
                Map<String, Object> settings = Map.of("bootstrap.servers", brokers, "group.id", topic,
                        "group.instance.id", "one", "group.protocol", protocols.get(run), "metadata.max.age.ms", 200);
                try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
                    consumer.subscribe(List.of(topic));
                    awaitPartitions(consumer, 1);
                    if (run < protocols.size() - 1) continue;
                    admin.createPartitions(Map.of(topic, NewPartitions.increaseTo(2))).all().get();
                    awaitPartitions(consumer, 2);
                }
            }
            admin.deleteTopics(List.of(topic)).all().get();
        }
    }

    static void awaitPartitions(Consumer<?, ?> consumer, int count) {
        for (int polls = 0; consumer.assignment().size() < count; polls++) {
            assert polls < 600 : "not assigned: " + count + " partitions";
            consumer.poll(Duration.ofMillis(100));
        }
    }

    /** Calls the APIs that producers and consumers do not use. */
    static void administer(String brokers, String group) throws Exception {
        try (var admin = Admin.create(Map.of("bootstrap.servers", brokers))) {
            var scratch = List.of("scratch");
            admin.createTopics(List.of(new NewTopic("scratch", 2, (short) 3))).all().get();
            assert admin.describeTopics(scratch).allTopicNames().get().get("scratch").partitions().size() == 2;
            var resource = new ConfigResource(ConfigResource.Type.TOPIC, "scratch");
            admin.createPartitions(Map.of("scratch", NewPartitions.increaseTo(3))).all().get();
            admin.deleteRecords(Map.of(new TopicPartition("scratch", 2), RecordsToDelete.beforeOffset(-1))).all().get();
            var compact = new AlterConfigOp(new ConfigEntry("cleanup.policy", "compact"), AlterConfigOp.OpType.APPEND);
            admin.incrementalAlterConfigs(Map.of(resource, List.of(compact))).all().get();
            var config = admin.describeConfigs(List.of(resource)).all().get().get(resource);
            assert config.get("cleanup.policy").value().equals("compact,delete");
            assert admin.listGroups().all().get().stream().filter(found -> found.groupId().equals(group)).count() == 1;
            assert admin.describeConsumerGroups(List.of(group)).all().get().get(group).members().isEmpty();
            var offsets = Map.of(new TopicPartition("scratch", 1), new OffsetAndMetadata(0, "note"));
            admin.alterConsumerGroupOffsets("scratch", offsets).all().get();
            assert admin.listConsumerGroupOffsets("scratch").partitionsToOffsetAndMetadata().get().equals(offsets);
            admin.deleteConsumerGroups(scratch).all().get();
            admin.deleteTopics(scratch).all().get();
            assert !admin.listTopics().names().get().contains("scratch");
        }
    }
}
