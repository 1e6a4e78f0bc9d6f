// The load generator of the benchmark `apps`: apps PORT SECONDS < REQUESTS
//
// Each connection sends its own list of requests in a cycle, one at a time. Unlike redis-benchmark, it can therefore take a
// lock and then release it. The input has the number of connections, and for each of them the number of requests. Each
// request follows as its length, a newline and its bytes. The output has the number of replies of each connection.
// An error reply ends the program with status 1. A request may end with a pipelined WAITAOF, and then counts when that
// has its reply.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

struct request {
    int length;
    char *bytes;
    bool has_waitaof;
};

struct connection {
    int socket;
    int request_count;
    struct request *requests;
    long replies;
};

static void fail(const char *what) {
    perror(what);
    exit(1);
}

static double now_seconds(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

static int read_number(void) {
    int number;
    if (scanf("%d", &number) != 1 || getchar() != '\n') fail("reading a number");
    return number;
}

static void read_requests(struct connection *connection) {
    connection->request_count = read_number();
    connection->requests = calloc(connection->request_count, sizeof(struct request));
    for (int i = 0; i < connection->request_count; i++) {
        struct request *request = &connection->requests[i];
        request->length = read_number();
        request->bytes = malloc(request->length);
        if (fread(request->bytes, request->length, 1, stdin) != 1) fail("reading a request");
        request->has_waitaof = memmem(request->bytes, request->length, "WAITAOF", 7);
    }
}

static int connect_to(int port) {
    struct sockaddr_in address = {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}, {0}};
    int fd = socket(AF_INET, SOCK_STREAM, 0);
    int on = 1;
    if (connect(fd, (struct sockaddr *)&address, sizeof address)) fail("connect");
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    return fd;
}

static struct request *current(struct connection *connection) {
    return &connection->requests[connection->replies % connection->request_count];
}

static void send_next(struct connection *connection) {
    struct request *request = current(connection);
    if (write(connection->socket, request->bytes, request->length) != request->length) fail("write");
}

// The replies are short, and a server writes each in one call. So a read gets whole replies.
// Returns whether the request is complete.
static bool receive(struct connection *connection) {
    char reply[4096];
    int length = read(connection->socket, reply, sizeof reply);
    if (length <= 0) fail("read");
    if (reply[0] == '-' || reply[length - 1] != '\n') {
        fprintf(stderr, "unexpected reply: %.*s\n", length, reply);
        exit(1);
    }
    // The reply to WAITAOF is an array that begins with 1, for the primary's own sync.
    if (current(connection)->has_waitaof && !memmem(reply, length, "*2\r\n:1\r\n", 8)) return false;
    connection->replies++;
    return true;
}

int main(int argc, char **argv) {
    if (argc != 3) return 2;
    int count = read_number();
    struct connection *connections = calloc(count, sizeof(struct connection));
    int poller = epoll_create1(0);
    for (int i = 0; i < count; i++) {
        read_requests(&connections[i]);
        connections[i].socket = connect_to(atoi(argv[1]));
        struct epoll_event event = {EPOLLIN, {.ptr = &connections[i]}};
        epoll_ctl(poller, EPOLL_CTL_ADD, connections[i].socket, &event);
    }

    double end = now_seconds() + atof(argv[2]);
    for (int i = 0; i < count; i++) send_next(&connections[i]);
    while (now_seconds() < end) {
        struct epoll_event events[64];
        int ready = epoll_wait(poller, events, 64, 10);
        for (int i = 0; i < ready; i++) {
            if (receive(events[i].data.ptr)) send_next(events[i].data.ptr);
        }
    }
    for (int i = 0; i < count; i++) printf("%ld\n", connections[i].replies);
    return 0;
}
