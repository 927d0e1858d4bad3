// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file declares the protocols' headers, and computes their checksums. */
#define TYPE_IPV4 bpf_htons(0x0800)
#define TYPE_IPV6 bpf_htons(0x86dd)
#define PROTOCOL_IPIP 4
#define PROTOCOL_TCP 6
#define PROTOCOL_UDP 17
#define FIN 0x01
#define SYN 0x02
#define RST 0x04
#define PSH 0x08
#define ACK 0x10
#define OPTION_MSS 0x02040000
#define OPTION_WINDOW_SCALE 0x01030300 /* It begins with a NOP. */
#define OPTION_WORDS_MAX 10

struct ethernet {
    __u32 macs[3];
    __u16 type;
} __attribute__((packed));

struct ipv4 {
    __u8 version, tos;
    __u16 length, id, fragment;
    __u8 ttl, protocol;
    __u16 checksum;
    __u32 source, destination;
};

struct ipv6 {
    __u32 version;
    __u16 length;
    __u8 protocol, ttl;
    struct address source, destination;
};

struct udp {
    __u16 source_port, destination_port, length, checksum;
};

struct tcp {
    __u16 source_port, destination_port;
    __u32 seq, ack;
    __u8 offset, flags;
    __u16 window, checksum, urgent;
};

static __always_inline __u16 fold(__u64 sum) {
    sum = (sum & 0xffffffff) + (sum >> 32);
    sum = (sum & 0xffff) + (sum >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    return sum + (sum >> 16);
}

static __always_inline __u64 sum_of(const void *header, const int size) {
    __u64 sum = 0;

#pragma unroll
    for (int word = 0; word < size / 4; word++)
        sum += ((const __u32 *)header)[word];
    return sum;
}

static __always_inline __u64 pseudo_header_sum(const struct end *end, __u8 protocol, __u16 length) {
    return sum_of(end, 2 * sizeof(struct address)) + bpf_htons(protocol) + bpf_htons(length);
}

/* Return the sum of a payload that begins with the byte `first` and follows the pattern, without reading it. */
static __always_inline __u64 payload_sum(const struct pattern *pattern, __u8 first, __u32 length) {
    __u64 high_end = first + ((length + 1) & ~1), low_end = first + (length | 1);

    asm volatile("" : "+r"(high_end), "+r"(low_end)); /* The verifier must see the bounds of these very registers. */
    if (high_end > PERIOD + MSS || low_end > PERIOD + MSS)
        return 0;

    __u64 high = pattern->sums[high_end] - pattern->sums[first];
    __u64 low = pattern->sums[low_end] - pattern->sums[first + 1];

    return bpf_htons(fold((high << 8) + low));
}
