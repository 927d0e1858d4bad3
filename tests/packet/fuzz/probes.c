/*
 * The harness inserts this text before bpf/splice/splice_node.c. It gives tests what a test run of a TC program cannot: the
 * copies that the program sends, and another CPU that interferes at the worst moment.
 */

#define COPIES_ROOM (1 << 16)
#define COPY_MAX 2048

struct probes {
    __u32 copied; /* This many bytes of `copies` are in use. */
    __u32 stolen; /* If this is not 0, it is the index in `hellos`, plus one, of an entry that is about to be reused. */
    __u8 copies[COPIES_ROOM + COPY_MAX];
};
BPF_F_TABLE("array", __u32, struct probes, probes, 1, 1U << 10);

/* Append the packet to the copies instead of sending it. */
long record_copy(struct __sk_buff *skb) {
    __u32 zero = 0;
    struct probes *probe = probes.lookup(&zero);

    if (probe &&
        !bpf_skb_load_bytes(skb, 0, probe->copies + probe->copied % COPIES_ROOM, bounded_size(skb->len, COPY_MAX)))
        probe->copied += skb->len;
    return 0;
}

/* Act as another CPU that gives an entry to a new client, whose first bytes are all 0xee. */
long steal_hello(struct __sk_buff *skb) {
    __u32 index = 0;
    struct probes *probe = probes.lookup(&index);

    if (!probe || !probe->stolen)
        return 0;
    index = probe->stolen - 1;
    probe->stolen = 0;

    struct hello *hello = hellos.lookup(&index);

    if (hello) {
        hello->word += WORD_VERSION;
        hello->client_port++;
        *(__u64 *)hello->bytes = 0xeeeeeeeeeeeeeeee;
    }
    return 0;
}

#define bpf_clone_redirect(skb, ...) CALL_CTX(record_copy, skb)
#define bpf_skb_store_bytes(skb, ...) (CALL_CTX(steal_hello, skb), bpf_skb_store_bytes(skb, __VA_ARGS__))
