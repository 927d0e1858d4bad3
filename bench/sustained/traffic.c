/*
 * Plays both the clients and the server of one workload.
 *
 *   traffic START_S SECONDS RATE KIND ADDRESS PORT CLIENT_NAMESPACE FIRST_CLIENT CLIENTS
 *
 * It starts in the server's network namespace, opens the server's socket, and then enters the clients' namespace.
 * With both ends in one thread, the clients cannot overrun a server that lacks CPU time, and a datagram without an
 * answer is known to have arrived. It works in batches, because waking up costs more than a request.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <unistd.h>

#include "tally.h"

enum {
    SLOW_S = 4,
    TIMEOUT_S = 6,
    PROMPT_TIMEOUT_S = 3,    /* Giving up on lost datagrams early saves file descriptors. */
    LASTING_INTERVAL_S = 20, /* Each lasting flow sends this often, so there are RATE times as many flows. */
    LAG_MAX_S = 2,
    TICK_US = 20000,
    BATCH = 128,
    RING = 1 << 20, /* This must exceed the number of requests that begin within TIMEOUT_S. */
    BUFFER_BYTES = 32 << 20,
    DNS_RESPONSE = 0x8000,
};

enum kind { SINGLE, PAIR, EXCHANGE, ONE_WAY, TCP, LASTING, KINDS };
static const char *const KIND_NAMES[] = {"single", "pair", "exchange", "one-way", "tcp", "lasting"};
enum answer { PROMPT, SLOW, NEVER };
enum role { UDP_SERVER, TCP_LISTENER, TCP_SERVER, UDP_CLIENT, TCP_CLIENT };

/* A message is a DNS question whose name is one binary label. foreign.py knows the offsets of its first fields. */
struct __attribute__((packed)) message {
    uint16_t dns_id, dns_flags, dns_counts[4];
    uint8_t label_length;
    struct __attribute__((packed)) {
        char magic[4];
        uint32_t client_address;
        uint16_t client_port;
        uint16_t seen_port; /* The server fills in the source port that it saw. */
        uint32_t request;
        uint8_t answer;
    } label;
    uint8_t root_label;
    uint16_t dns_type, dns_class;
};

static struct request {
    double began_s;
    struct sockaddr_in client;
    int fd;
    uint16_t seen_port;
    uint8_t sent;
    int8_t missing[NEVER + 1]; /* This counts the answers, or for NEVER the questions, that have yet to arrive. */
    bool is_open, waits_in_vain, was_reopened;
} requests[RING];
static uint32_t oldest_request, next_request;

static struct delayed_answer {
    double due_s;
    struct sockaddr_in to;
    struct message message;
} delayed[RING];
static uint32_t oldest_delayed, next_delayed;

static int lasting_sockets[RING];
static uint16_t lasting_ports[RING];
static uint32_t lasting_flows;

static enum kind kind;
static struct sockaddr_in service = {.sin_family = AF_INET};
static uint32_t first_client, clients;
static int poller, server;
static double now_s;

static int must(int result, const char *action) {
    if (result < 0)
        err(1, "cannot %s", action);
    return result;
}

static void set_option(int fd, int level, int name, int value) {
    must(setsockopt(fd, level, name, &value, sizeof value), "set a socket option");
}

/* `subject` comes back with each event. It is the request of a TCP_CLIENT, and otherwise the socket. */
static void watch(int fd, enum role role, uint32_t subject) {
    struct epoll_event event = {role == TCP_CLIENT ? EPOLLIN | EPOLLOUT | EPOLLET : EPOLLIN,
                                {.u64 = (uint64_t)role << 32 | subject}};
    must(epoll_ctl(poller, EPOLL_CTL_ADD, fd, &event), "watch a socket");
}

static int new_socket(void) {
    return socket(AF_INET, (kind == TCP ? SOCK_STREAM : SOCK_DGRAM) | SOCK_NONBLOCK, 0);
}

/* Open a socket on all addresses, for the whole run. */
static int permanent_socket(uint16_t port, enum role role) {
    int fd = must(new_socket(), "open a socket");
    set_option(fd, SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES);
    set_option(fd, SOL_SOCKET, SO_SNDBUFFORCE, BUFFER_BYTES);
    struct sockaddr_in local = {.sin_family = AF_INET, .sin_port = port};
    must(bind(fd, &local, sizeof local), "bind a socket");
    if (role == TCP_LISTENER)
        must(listen(fd, SOMAXCONN), "listen");
    watch(fd, role, fd);
    return fd;
}

/* The clients */

static void finish(struct request *request) {
    enum outcome outcome = SERVED;
    if (request->missing[PROMPT] || request->missing[NEVER] || !request->sent)
        outcome = FAILED;
    else if (request->missing[SLOW])
        outcome = SLOW_FAILED;
    else if (request->was_reopened)
        outcome = REOPENED;
    count(outcome, request->began_s);
    request->is_open = false;
    if (kind != LASTING)
        close(request->fd);
}

static enum answer choose_answer(void) {
    if (kind != SINGLE && kind != PAIR)
        return kind == ONE_WAY ? NEVER : PROMPT;
    int percentile = random() % 100;
    return percentile < 2 ? SLOW : percentile == 2 ? NEVER : PROMPT;
}

/* Lasting flows share their sockets, because a process may not have that many. Each datagram names its source. */
static void send_from(int fd, struct in_addr source, struct message *message) {
    struct {
        struct cmsghdr header;
        struct in_pktinfo info;
    } control = {{CMSG_LEN(sizeof control.info), IPPROTO_IP, IP_PKTINFO}, {.ipi_spec_dst = source}};
    struct iovec data = {message, sizeof *message};
    sendmsg(fd, &(struct msghdr){&service, sizeof service, &data, 1, &control, sizeof control, 0}, 0);
}

static void ask(uint32_t id) {
    struct request *request = &requests[id % RING];
    enum answer answer = choose_answer();
    struct message message = {
        .dns_id = random(),
        .dns_counts = {htons(1)},
        .label_length = sizeof message.label,
        .label = {"LOAD", request->client.sin_addr.s_addr, request->client.sin_port, 0, id, answer},
        .dns_type = htons(request->sent ? 28 : 1), /* AAAA follows A. */
        .dns_class = htons(1),
    };
    request->sent++;
    request->missing[answer]++;
    request->waits_in_vain |= answer == NEVER;
    if (kind == LASTING)
        send_from(request->fd, request->client.sin_addr, &message);
    else
        send(request->fd, &message, sizeof message, MSG_NOSIGNAL);
}

/* Return a connected socket whose port the kernel has chosen, or -1. */
static int fresh_socket(struct in_addr source) {
    int fd = new_socket();
    if (fd < 0)
        return -1;
    struct sockaddr_in local = {.sin_family = AF_INET, .sin_addr = source};
    if (kind == TCP)
        set_option(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1);
    if (bind(fd, &local, sizeof local) || (connect(fd, &service, sizeof service) && errno != EINPROGRESS)) {
        close(fd);
        return -1;
    }
    return fd;
}

static bool begin(uint32_t id) {
    uint32_t flow = kind == LASTING ? id % lasting_flows : random();
    struct in_addr source = {htonl(first_client + flow % clients)};
    int fd = kind == LASTING ? lasting_sockets[flow / clients] : fresh_socket(source);
    if (fd < 0)
        return false;
    struct request *request = &requests[id % RING];
    *request = (struct request){.began_s = now_s, .fd = fd, .is_open = true};
    getsockname(fd, &request->client, &(socklen_t){sizeof request->client});
    request->client.sin_addr = source;
    if (kind == TCP) {
        watch(fd, TCP_CLIENT, id);
        return true;
    }
    ask(id);
    if (kind == PAIR)
        ask(id);
    return true;
}

/* Notice when the server sees another source port than it did before. */
static void compare_port(struct request *request, uint16_t *previous, uint16_t seen) {
    request->was_reopened |= *previous && *previous != seen;
    *previous = seen;
}

static void read_datagram(int fd) {
    struct message message;
    if (recv(fd, &message, sizeof message, 0) != sizeof message)
        return;
    uint32_t id = message.label.request;
    struct request *request = &requests[id % RING];
    if (!request->is_open || request->fd != fd)
        return; /* The answer is late or foreign. foreign.py counts the latter. */
    request->missing[message.label.answer]--;
    if (kind == EXCHANGE)
        compare_port(request, &request->seen_port, message.label.seen_port);
    if (kind == LASTING && id >= lasting_flows) /* Until its second datagram, a flow is only a single question. */
        compare_port(request, &lasting_ports[id % lasting_flows], message.label.seen_port);
    if (kind == EXCHANGE && request->sent < 3)
        ask(id);
    if (!request->missing[PROMPT] && !request->missing[SLOW] && !request->waits_in_vain)
        finish(request);
}

/* Send the request once the connection is open, and then read until the server closes it. */
static void continue_connection(uint32_t id) {
    struct request *request = &requests[id % RING];
    if (!request->sent) {
        ask(id);
        return;
    }
    struct message message;
    ssize_t size;
    while ((size = recv(request->fd, &message, sizeof message, 0)) > 0)
        if (size == sizeof message && message.label.request == id)
            request->missing[PROMPT]--;
    if (size == 0 || errno != EAGAIN)
        finish(request);
}

static void expire_requests(void) {
    static uint32_t checked;
    for (; kind != TCP && checked != next_request; checked++) {
        struct request *request = &requests[checked % RING];
        if (request->is_open && now_s < request->began_s + PROMPT_TIMEOUT_S)
            break;
        if (request->is_open && (request->missing[PROMPT] || request->missing[NEVER]))
            finish(request);
    }
    for (; oldest_request != next_request; oldest_request++) {
        struct request *request = &requests[oldest_request % RING];
        if (request->is_open && now_s < request->began_s + TIMEOUT_S)
            return;
        if (request->is_open)
            finish(request);
    }
}

/* The server */

static void serve_datagrams(void) {
    struct message message;
    struct sockaddr_in from;
    while (recvfrom(server, &message, sizeof message, 0, &from, &(socklen_t){sizeof from}) == sizeof message) {
        struct request *request = &requests[message.label.request % RING];
        message.dns_flags = htons(DNS_RESPONSE);
        message.label.seen_port = from.sin_port;
        if (message.label.answer == PROMPT) {
            sendto(server, &message, sizeof message, 0, &from, sizeof from);
        } else if (message.label.answer == SLOW) {
            delayed[next_delayed++ % RING] = (struct delayed_answer){now_s + SLOW_S, from, message};
        } else if (request->is_open) {
            request->missing[NEVER]--;
            if (kind == ONE_WAY)
                finish(request);
        }
    }
}

static void send_delayed_answers(void) {
    while (oldest_delayed != next_delayed && delayed[oldest_delayed % RING].due_s <= now_s) {
        struct delayed_answer *answer = &delayed[oldest_delayed++ % RING];
        sendto(server, &answer->message, sizeof answer->message, 0, &answer->to, sizeof answer->to);
    }
}

/* The server closes first, so it is the end that remembers the port in TIME-WAIT. */
static void serve_connection(int fd) {
    struct message message;
    if (recv(fd, &message, sizeof message, 0) == sizeof message)
        send(fd, &message, sizeof message, MSG_NOSIGNAL);
    close(fd);
}

/* Both */

static void handle(enum role role, uint32_t subject) {
    switch (role) {
    case UDP_SERVER:
        serve_datagrams();
        break;
    case TCP_LISTENER:
        for (int fd; (fd = accept4(server, NULL, NULL, SOCK_NONBLOCK)) >= 0;)
            watch(fd, TCP_SERVER, fd);
        break;
    case TCP_SERVER:
        serve_connection(subject);
        break;
    case UDP_CLIENT:
        read_datagram(subject);
        break;
    case TCP_CLIENT:
        continue_connection(subject);
    }
}

static void handle_events(void) {
    struct epoll_event events[BATCH];
    /* The limit ends the loop if the listener stays ready because no file descriptor is left. */
    for (int round = 0, ready; round < 10 * BATCH && (ready = epoll_wait(poller, events, BATCH, 0)) > 0; round++)
        for (int i = 0; i < ready; i++)
            handle(events[i].data.u64 >> 32, events[i].data.u64);
}

/* Most answers are there at once. Only the other requests since `first` need epoll, which is expensive. */
static void collect_answers(uint32_t first) {
    serve_datagrams();
    for (uint32_t id = first; id != next_request; id++) {
        struct request *request = &requests[id % RING];
        for (int expected = request->missing[PROMPT]; request->is_open && expected > 0; expected--)
            read_datagram(request->fd);
        if (request->is_open)
            watch(request->fd, UDP_CLIENT, request->fd);
    }
}

static void run(double seconds, double rate) {
    uint32_t total = seconds * rate;
    while (oldest_request < total) {
        now_s = elapsed_s();
        uint32_t first = next_request;
        int begun = 0;
        for (; begun < BATCH && next_request < total && next_request / rate <= now_s; next_request++) {
            double due_s = next_request / rate;
            if (now_s < due_s + LAG_MAX_S && begin(next_request))
                begun++;
            else
                count(UNSENT, due_s);
        }
        if (kind == SINGLE || kind == PAIR || kind == EXCHANGE)
            collect_answers(first);
        send_delayed_answers();
        handle_events();
        expire_requests();
        if (begun < BATCH)
            usleep(TICK_US);
    }
}

int main(int argc, char **argv) {
    if (argc != 10)
        errx(2, "expected START_S SECONDS RATE KIND ADDRESS PORT CLIENT_NAMESPACE FIRST_CLIENT CLIENTS");
    start_s = atof(argv[1]);
    double seconds = atof(argv[2]), rate = atof(argv[3]);
    while (strcmp(argv[4], KIND_NAMES[kind]))
        if (++kind == KINDS)
            errx(2, "there is no kind %s", argv[4]);
    if (rate * (kind == LASTING ? LASTING_INTERVAL_S : TIMEOUT_S + LAG_MAX_S) >= RING)
        errx(2, "a rate of %s needs a larger RING", argv[3]);
    service.sin_addr.s_addr = inet_addr(argv[5]);
    service.sin_port = htons(atoi(argv[6]));
    first_client = ntohl(inet_addr(argv[8]));
    clients = atoi(argv[9]);
    srandom(first_client);

    poller = must(epoll_create1(0), "create an epoll instance");
    server = permanent_socket(service.sin_port, kind == TCP ? TCP_LISTENER : UDP_SERVER);
    must(setns(must(open(argv[7], O_RDONLY), "open the clients' namespace"), CLONE_NEWNET), "enter that namespace");
    lasting_flows = kind == LASTING ? rate * LASTING_INTERVAL_S : 0;
    for (uint32_t i = 0; i * clients < lasting_flows; i++)
        lasting_sockets[i] = permanent_socket(0, UDP_CLIENT);
    run(seconds, rate);
    print_tally();
}
