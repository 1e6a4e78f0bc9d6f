/* A TCP proxy on loopback that delays all bytes, in both directions. Unlike netem, it needs no privileges.
 *
 * Usage: delay MICROSECONDS LISTEN_PORT:TARGET_PORT...
 */
#define _GNU_SOURCE
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { SOCKETS_MAX = 65536, EVENTS_MAX = 64, READ_BYTES_MAX = 1 << 20, SECOND_NS = 1000000000 };

/* Bytes in transit. An empty packet ends the stream. */
struct packet {
    struct packet *next;
    long due_ns;
    int receiver;
    size_t length;
    char bytes[];
};

/* All packets have the same delay, so this queue is in the order of their due times. */
static struct packet *first, **end = &first;
/* By socket: the target of a listener, and the other side of a connection. Connections are never closed, so that a late
 * packet cannot reach a new one with the same descriptor. */
static int target_port[SOCKETS_MAX], partner[SOCKETS_MAX];
static int poller;
static long delay_ns;

static void fail(const char *action) {
    perror(action);
    exit(1);
}

static long now_ns(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND_NS + time.tv_nsec;
}

static struct sockaddr_in loopback(int port) {
    return (struct sockaddr_in){AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}};
}

static void watch(int socket) {
    if (socket < 0 || socket >= SOCKETS_MAX) fail("open a socket");
    setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    epoll_ctl(poller, EPOLL_CTL_ADD, socket, &(struct epoll_event){EPOLLIN, {.fd = socket}});
}

static void open_listener(const char *ports) {
    int listener = socket(AF_INET, SOCK_STREAM, 0), port, target;
    if (sscanf(ports, "%d:%d", &port, &target) != 2) fail(ports);
    struct sockaddr_in address = loopback(port);
    if (bind(listener, (void *)&address, sizeof address) || listen(listener, 128)) fail(ports);
    watch(listener);
    target_port[listener] = target;
}

static void accept_connection(int listener) {
    int near = accept(listener, NULL, NULL), far = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = loopback(target_port[listener]);
    if (connect(far, (void *)&address, sizeof address)) {
        close(near);
        close(far);
        return;
    }
    watch(near);
    watch(far);
    partner[near] = far;
    partner[far] = near;
}

static void receive(int sender) {
    static char buffer[READ_BYTES_MAX];
    ssize_t length = read(sender, buffer, sizeof buffer);
    if (length <= 0) {
        length = 0;
        epoll_ctl(poller, EPOLL_CTL_DEL, sender, NULL);
    }
    struct packet *packet = malloc(sizeof *packet + length);
    if (!packet) fail("allocate a packet");
    *packet = (struct packet){NULL, now_ns() + delay_ns, partner[sender], length};
    memcpy(packet->bytes, buffer, length);
    *end = packet;
    end = &packet->next;
}

static void deliver_due_packets(void) {
    while (first && first->due_ns <= now_ns()) {
        struct packet *packet = first;
        first = packet->next;
        if (!first) end = &first;
        if (!packet->length || write(packet->receiver, packet->bytes, packet->length) < 0) shutdown(packet->receiver, SHUT_WR);
        free(packet);
    }
}

int main(int argc, char **argv) {
    if (argc < 3) {
        fputs("usage: delay MICROSECONDS LISTEN_PORT:TARGET_PORT...\n", stderr);
        return 2;
    }
    signal(SIGPIPE, SIG_IGN);
    /* By default, a timer may be 50 µs late. */
    prctl(PR_SET_TIMERSLACK, 1000);
    delay_ns = atol(argv[1]) * 1000;
    poller = epoll_create1(0);
    for (int i = 2; i < argc; i++) open_listener(argv[i]);

    for (;;) {
        long wait_ns = first ? first->due_ns - now_ns() : 0;
        if (wait_ns < 0) wait_ns = 0;
        struct timespec timeout = {wait_ns / SECOND_NS, wait_ns % SECOND_NS};
        struct epoll_event events[EVENTS_MAX];
        int count = epoll_pwait2(poller, events, EVENTS_MAX, first ? &timeout : NULL, NULL);
        for (int i = 0; i < count; i++) {
            int socket = events[i].data.fd;
            if (target_port[socket]) accept_connection(socket);
            else receive(socket);
        }
        deliver_due_packets();
    }
}
