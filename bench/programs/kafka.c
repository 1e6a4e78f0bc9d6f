/* The load generator of the queue's benchmarks: four librdkafka producers in a closed loop, or one consumer.
 *
 * Usage: bench-kafka [-f IN_FLIGHT] [-p PER_SECOND] [-n MESSAGES | -r PART/PARTS] BROKERS TOPIC BYTES SECONDS SERVER_PID...
 *
 * By default, the producers are measured for SECONDS once each has had acknowledgements for half a second. Latency runs
 * from the call that produces a message to its delivery report.
 *   -f  the unacknowledged messages of each producer (64)
 *   -p  the most messages that all producers together send in a second (no limit)
 *   -n  produces this many messages, however long it takes
 *   -r  reads one of PARTS equal parts of the topic, counted from 0; latency is that of the Fetch requests
 *
 * The variable KAFKA_SETTINGS may hold further librdkafka settings, as NAME=VALUE separated by spaces.
 * Prints one JSON object. Any failed message ends the program.
 */
#include <librdkafka/rdkafka.h>
#include <limits.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { PRODUCERS = 4, BUCKET_US = 10, BUCKETS = 500000, PATIENCE_MS = 60000, FETCH_API_KEY = 1 };

static struct producer {
    pthread_t thread;
    int in_flight;
    atomic_long acknowledged;
    unsigned latencies[BUCKETS];
    /* It includes the messages that are still in flight at the end, and has no upper bound. */
    int64_t latency_us_max;
} producers[PRODUCERS];

/* Wall-clock time and CPU time. */
struct clocks {
    double wall_us, client_us, server_us;
};

static _Atomic enum { WARMING, MEASURING, DONE } phase;
static const char *brokers, *topic_name;
static char *payload, **server_pids;
static size_t payload_bytes;
static int in_flight_max = 64;
static long messages_each_max = LONG_MAX, per_second_max;
static atomic_uint fetch_latencies[BUCKETS];

static void fail(const char *reason) {
    fprintf(stderr, "bench-kafka: %s\n", reason);
    _exit(1);
}

static double read_us(clockid_t clock) {
    struct timespec time;
    if (clock_gettime(clock, &time)) fail("cannot read a clock");
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

static struct clocks clocks_since(struct clocks start) {
    struct clocks now = {read_us(CLOCK_MONOTONIC), read_us(CLOCK_PROCESS_CPUTIME_ID), 0};
    clockid_t clock;
    for (char **pid = server_pids; *pid; pid++) {
        if (clock_getcpuclockid(atoi(*pid), &clock)) fail("a server process has ended");
        now.server_us += read_us(clock);
    }
    return (struct clocks){now.wall_us - start.wall_us, now.client_us - start.client_us, now.server_us - start.server_us};
}

static long bucket_of(int64_t latency_us) {
    return latency_us / BUCKET_US < BUCKETS ? latency_us / BUCKET_US : BUCKETS - 1;
}

static long samples_in(int bucket) {
    long sum = fetch_latencies[bucket];
    for (int i = 0; i < PRODUCERS; i++) sum += producers[i].latencies[bucket];
    return sum;
}

static long samples(void) {
    long sum = 0;
    for (int bucket = 0; bucket < BUCKETS; bucket++) sum += samples_in(bucket);
    return sum;
}

static double percentile_ms(double fraction) {
    int bucket = 0;
    for (double left = samples() * fraction; left > 0;) left -= samples_in(bucket++);
    return bucket * BUCKET_US / 1e3;
}

static double longest_produce_ms(void) {
    int64_t longest_us = 0;
    for (int i = 0; i < PRODUCERS; i++)
        if (producers[i].latency_us_max > longest_us) longest_us = producers[i].latency_us_max;
    return longest_us / 1e3;
}

static void report(long messages, struct clocks used, long acknowledged) {
    if (!messages) fail("no message arrived during the measurement");
    printf("{\"rate\": %.0f, \"p50\": %.2f, \"p99\": %.2f, \"p999\": %.2f, \"max\": %.2f, \"server_us\": %.4f, "
           "\"client_us\": %.4f, \"acknowledged\": %ld}\n",
           messages / used.wall_us * 1e6, percentile_ms(0.5), percentile_ms(0.99), percentile_ms(0.999),
           longest_produce_ms(), used.server_us / messages, used.client_us / messages, acknowledged);
}

static void set_all(rd_kafka_conf_t *conf, const char *settings) {
    char name[128], value[4096], error[512];
    for (int used; settings && sscanf(settings, " %127[^=]=%4095s%n", name, value, &used) == 2; settings += used)
        if (rd_kafka_conf_set(conf, name, value, error, sizeof error)) fail(error);
}

static rd_kafka_t *new_client(rd_kafka_type_t type, rd_kafka_conf_t *conf) {
    char error[512];
    if (rd_kafka_conf_set(conf, "bootstrap.servers", brokers, error, sizeof error)) fail(error);
    set_all(conf, "socket.nagle.disable=true"); /* As in the Java client. */
    set_all(conf, getenv("KAFKA_SETTINGS"));
    rd_kafka_t *client = rd_kafka_new(type, conf, error, sizeof error);
    if (!client) fail(error);
    return client;
}

static void delivered(rd_kafka_t *client, const rd_kafka_message_t *message, void *opaque) {
    struct producer *producer = opaque;
    if (message->err) fail(rd_kafka_err2str(message->err));
    producer->in_flight--;
    producer->acknowledged++;
    int64_t latency_us = rd_kafka_message_latency(message);
    if (phase == MEASURING) producer->latencies[bucket_of(latency_us)]++;
    if (phase != WARMING && latency_us > producer->latency_us_max) producer->latency_us_max = latency_us;
}

/* How many messages one producer may have sent after this time. */
static long messages_due(double elapsed_us) {
    long paced = per_second_max ? elapsed_us / 1e6 * per_second_max / PRODUCERS : LONG_MAX;
    return paced < messages_each_max ? paced : messages_each_max;
}

static void *produce(void *opaque) {
    struct producer *producer = opaque;
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    set_all(conf, "acks=all linger.ms=0 message.timeout.ms=60000");
    rd_kafka_conf_set_opaque(conf, producer);
    rd_kafka_conf_set_dr_msg_cb(conf, delivered);
    rd_kafka_t *client = new_client(RD_KAFKA_PRODUCER, conf);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, topic_name, NULL);
    double began_us = read_us(CLOCK_MONOTONIC);
    for (long sent = 0;; rd_kafka_poll(client, per_second_max ? 1 : 100)) {
        long due = messages_due(read_us(CLOCK_MONOTONIC) - began_us);
        for (; phase != DONE && sent < due && producer->in_flight < in_flight_max; producer->in_flight++, sent++)
            if (rd_kafka_produce(topic, RD_KAFKA_PARTITION_UA, 0, payload, payload_bytes, NULL, 0, NULL))
                fail(rd_kafka_err2str(rd_kafka_last_error()));
        if (!producer->in_flight && (phase == DONE || sent == messages_each_max)) break;
    }
    rd_kafka_topic_destroy(topic);
    rd_kafka_destroy(client);
    return NULL;
}

static long await_producers(void) {
    long acknowledged = 0;
    for (int i = 0; i < PRODUCERS; i++) {
        pthread_join(producers[i].thread, NULL);
        acknowledged += producers[i].acknowledged;
    }
    return acknowledged;
}

static void start_producers(void) {
    if (!(payload = malloc(payload_bytes))) fail("out of memory");
    for (size_t i = 0; i < payload_bytes; i++) payload[i] = rand();
    for (int i = 0; i < PRODUCERS; i++)
        if (pthread_create(&producers[i].thread, NULL, produce, &producers[i])) fail("cannot start a thread");
}

static void produce_for(double seconds) {
    start_producers();
    for (int i = 0; i < PRODUCERS; i++)
        while (!producers[i].acknowledged) usleep(10000);
    usleep(500000);
    struct clocks start = clocks_since((struct clocks){0});
    phase = MEASURING;
    usleep(seconds * 1e6);
    phase = DONE;
    struct clocks used = clocks_since(start);
    long acknowledged = await_producers();
    report(samples(), used, acknowledged);
}

static void produce_messages(long messages) {
    messages_each_max = messages / PRODUCERS;
    struct clocks start = clocks_since((struct clocks){0});
    phase = MEASURING;
    start_producers();
    long acknowledged = await_producers();
    report(acknowledged, clocks_since(start), acknowledged);
}

static rd_kafka_resp_err_t responded(rd_kafka_t *client, int socket, const char *broker, int32_t broker_id,
                                     int16_t api_key, int16_t version, int32_t correlation_id, size_t bytes,
                                     int64_t latency_us, rd_kafka_resp_err_t error, void *opaque) {
    if (api_key == FETCH_API_KEY && !error && phase == MEASURING) fetch_latencies[bucket_of(latency_us)]++;
    return RD_KAFKA_RESP_ERR_NO_ERROR;
}

static rd_kafka_resp_err_t time_fetches(rd_kafka_t *client, const rd_kafka_conf_t *conf, void *opaque, char *error,
                                        size_t error_bytes) {
    return rd_kafka_interceptor_add_on_response_received(client, "latency", responded, NULL);
}

static void consume(int part, int parts) {
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    /* A full queue would stop the fetches for up to a second. */
    set_all(conf, "queued.min.messages=10000000 queued.max.messages.kbytes=2000000 auto.offset.reset=error");
    rd_kafka_conf_interceptor_add_on_new(conf, "latency", time_fetches, NULL);
    rd_kafka_t *client = new_client(RD_KAFKA_CONSUMER, conf);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, topic_name, NULL);
    rd_kafka_queue_t *queue = rd_kafka_queue_new(client);
    const struct rd_kafka_metadata *metadata;
    if (rd_kafka_metadata(client, 0, topic, &metadata, PATIENCE_MS)) fail("cannot read the metadata");
    int partitions = metadata->topics[0].partition_cnt;
    int64_t starts[partitions], low, high, wanted = 0, read = 0;
    for (int i = 0; i < partitions; i++) {
        if (rd_kafka_query_watermark_offsets(client, topic_name, i, &low, &high, PATIENCE_MS)) fail("cannot list offsets");
        starts[i] = high * part / parts;
        wanted += high * (part + 1) / parts - starts[i];
    }
    for (int i = 0; i < partitions; i++)
        if (rd_kafka_consume_start_queue(topic, i, starts[i], queue)) fail("cannot start to consume");

    struct clocks start;
    rd_kafka_message_t *messages[1000];
    while (read < wanted) {
        /* The clocks start with the first message, because librdkafka takes a varying time to begin. */
        long count = !read ? 1 : wanted - read < 1000 ? wanted - read : 1000;
        if ((count = rd_kafka_consume_batch_queue(queue, PATIENCE_MS, messages, count)) <= 0) fail("no message arrives");
        if (!read) start = clocks_since((struct clocks){0}), phase = MEASURING;
        for (long i = 0; i < count; i++, read++) {
            if (messages[i]->err) fail(rd_kafka_message_errstr(messages[i]));
            if (messages[i]->offset != starts[messages[i]->partition]++) fail("a message is missing or repeated");
            if (messages[i]->len != payload_bytes) fail("a message has the wrong size");
            rd_kafka_message_destroy(messages[i]);
        }
    }
    phase = DONE;
    report(read, clocks_since(start), 0);
}

int main(int argc, char **argv) {
    const char *usage = "usage: bench-kafka [-f N] [-p N] [-n N | -r PART/PARTS] BROKERS TOPIC BYTES SECONDS SERVER_PID...";
    long messages = 0;
    int part = 0, parts = 0;
    for (int option; (option = getopt(argc, argv, "f:n:p:r:")) != -1;) {
        if (option == 'f') in_flight_max = atoi(optarg);
        else if (option == 'n') messages = atol(optarg);
        else if (option == 'p') per_second_max = atol(optarg);
        else if (option != 'r' || sscanf(optarg, "%d/%d", &part, &parts) != 2) fail(usage);
    }
    if (argc - optind < 5) fail(usage);
    argv += optind;
    brokers = argv[0];
    topic_name = argv[1];
    payload_bytes = atol(argv[2]);
    server_pids = argv + 4;
    if (parts) consume(part, parts);
    else if (messages) produce_messages(messages);
    else produce_for(atof(argv[3]));
    /* The consumer's threads are still running. */
    fflush(stdout);
    _exit(0);
}
