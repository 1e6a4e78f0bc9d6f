/* The load generator of .ci/bench-kafka: librdkafka producers in a closed loop.
 *
 * Usage: bench-kafka BROKERS TOPIC BYTES SECONDS SERVER_PID...
 * The variable KAFKA_SETTINGS may hold further librdkafka settings, as NAME=VALUE separated by spaces.
 * Measures for SECONDS once every producer has had acknowledgements for half a second, and prints one JSON object.
 * Latency runs from the call that produces a message to its delivery report. Any failed message ends the program.
 */
#include <librdkafka/rdkafka.h>
#include <pthread.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
#include <unistd.h>

enum { PRODUCERS = 4, IN_FLIGHT = 64, BUCKET_US = 10, BUCKETS = 500000 };

static struct producer {
    pthread_t thread;
    int in_flight;
    atomic_long acknowledged;
    unsigned latencies[BUCKETS];
} producers[PRODUCERS];

static _Atomic enum { WARMING, MEASURING, DONE } phase;
static const char *brokers, *topic_name;
static char *payload;
static size_t payload_bytes;

static void fail(const char *reason) {
    fprintf(stderr, "bench-kafka: %s\n", reason);
    _exit(1);
}

static double read_us(clockid_t clock) {
    struct timespec time;
    if (clock_gettime(clock, &time)) fail("cannot read a clock");
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

static double server_cpu_us(char **pids) {
    double sum = 0;
    for (clockid_t clock; *pids; pids++) {
        if (clock_getcpuclockid(atoi(*pids), &clock)) fail("a server process has ended");
        sum += read_us(clock);
    }
    return sum;
}

static void delivered(rd_kafka_t *client, const rd_kafka_message_t *message, void *opaque) {
    struct producer *producer = opaque;
    if (message->err) fail(rd_kafka_err2str(message->err));
    producer->in_flight--;
    producer->acknowledged++;
    long bucket = rd_kafka_message_latency(message) / BUCKET_US;
    if (phase == MEASURING) producer->latencies[bucket < BUCKETS ? bucket : BUCKETS - 1]++;
}

static rd_kafka_t *new_client(struct producer *producer) {
    const char *settings[][2] = {
        {"bootstrap.servers", brokers},
        {"acks", "all"},
        {"linger.ms", "0"},
        {"message.timeout.ms", "60000"},
        {"socket.nagle.disable", "true"}, /* As in the Java client. */
    };
    char error[512];
    rd_kafka_conf_t *conf = rd_kafka_conf_new();
    for (size_t i = 0; i < sizeof settings / sizeof *settings; i++)
        if (rd_kafka_conf_set(conf, settings[i][0], settings[i][1], error, sizeof error)) fail(error);
    char name[128], value[4096], *more = getenv("KAFKA_SETTINGS");
    for (int used; more && sscanf(more, " %127[^=]=%4095s%n", name, value, &used) == 2; more += used)
        if (rd_kafka_conf_set(conf, name, value, error, sizeof error)) fail(error);
    rd_kafka_conf_set_opaque(conf, producer);
    rd_kafka_conf_set_dr_msg_cb(conf, delivered);
    rd_kafka_t *client = rd_kafka_new(RD_KAFKA_PRODUCER, conf, error, sizeof error);
    if (!client) fail(error);
    return client;
}

static void *produce(void *opaque) {
    struct producer *producer = opaque;
    rd_kafka_t *client = new_client(producer);
    rd_kafka_topic_t *topic = rd_kafka_topic_new(client, topic_name, NULL);
    while (phase != DONE || producer->in_flight > 0) {
        for (; phase != DONE && producer->in_flight < IN_FLIGHT; producer->in_flight++)
            if (rd_kafka_produce(topic, RD_KAFKA_PARTITION_UA, 0, payload, payload_bytes, NULL, 0, NULL))
                fail(rd_kafka_err2str(rd_kafka_last_error()));
        rd_kafka_poll(client, 100);
    }
    rd_kafka_topic_destroy(topic);
    rd_kafka_destroy(client);
    return NULL;
}

static long messages_in(int bucket) {
    long sum = 0;
    for (int i = 0; i < PRODUCERS; i++) sum += producers[i].latencies[bucket];
    return sum;
}

/* Returns the latency within which this many messages were acknowledged. */
static double latency_ms(double messages) {
    int bucket = 0;
    while (messages > 0) messages -= messages_in(bucket++);
    return bucket * BUCKET_US / 1e3;
}

int main(int argc, char **argv) {
    if (argc < 6) fail("usage: bench-kafka BROKERS TOPIC BYTES SECONDS SERVER_PID...");
    brokers = argv[1];
    topic_name = argv[2];
    payload_bytes = atol(argv[3]);
    if (!(payload = malloc(payload_bytes))) fail("out of memory");
    for (size_t i = 0; i < payload_bytes; i++) payload[i] = rand();

    for (int i = 0; i < PRODUCERS; i++)
        if (pthread_create(&producers[i].thread, NULL, produce, &producers[i])) fail("cannot start a thread");
    for (int i = 0; i < PRODUCERS; i++)
        while (!producers[i].acknowledged) usleep(10000);
    usleep(500000);

    double wall = read_us(CLOCK_MONOTONIC), client = read_us(CLOCK_PROCESS_CPUTIME_ID), server = server_cpu_us(argv + 5);
    phase = MEASURING;
    sleep(atoi(argv[4]));
    phase = DONE;
    wall = read_us(CLOCK_MONOTONIC) - wall;
    client = read_us(CLOCK_PROCESS_CPUTIME_ID) - client;
    server = server_cpu_us(argv + 5) - server;

    long messages = 0, acknowledged = 0;
    for (int i = 0; i < PRODUCERS; i++) {
        pthread_join(producers[i].thread, NULL);
        acknowledged += producers[i].acknowledged;
    }
    for (int bucket = 0; bucket < BUCKETS; bucket++) messages += messages_in(bucket);
    if (!messages) fail("no message was acknowledged during the measurement");
    printf("{\"rate\": %.0f, \"p50\": %.2f, \"p99\": %.2f, \"p999\": %.2f, \"server_us\": %.2f, \"client_us\": %.2f, "
           "\"acknowledged\": %ld}\n",
           messages / wall * 1e6, latency_ms(messages * 0.5), latency_ms(messages * 0.99), latency_ms(messages * 0.999),
           server / messages, client / messages, acknowledged);
}
