// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file computes where entries of `flows` and `returns` belong. gale-lb needs that when it starts and finds tables
 * of another size or with other secrets, and has to convert them (gale/dataplane/flows/migration.py). Using the packet
 * path's own hash functions means that Python does not have to repeat them.
 *
 * These programs are compiled separately, and are not attached to an interface. gale-lb runs them on a frame whose
 * payload is a list of at most ENTRIES entries, a limit that is passed with -D.
 */
#define BPF_LICENSE GPL

#include <uapi/linux/bpf.h>
#include <linux/if_ether.h>
#include "flows/flow.h"

/* Replace the state word of each flow in the frame with the index in `flows` that it tries first. */
int gale_flow_indexes(struct xdp_md *ctx) {
    struct flow *flow = (void *)(long)ctx->data + ETH_HLEN;

    for (int entry = 0; entry < ENTRIES; entry++, flow++) {
        if ((void *)(flow + 1) > (void *)(long)ctx->data_end)
            break;

        union address client = flow->client;

        flow->word = flow_index(&client, flow->client_port, flow->word & NAMED_FLOW ? NO_LISTENER : flow->listener);
    }
    return XDP_PASS;
}

/* Replace the state word of each return path in the frame with its index in `returns`. */
int gale_return_indexes(struct xdp_md *ctx) {
    struct return_path *path = (void *)(long)ctx->data + ETH_HLEN;

    for (int entry = 0; entry < ENTRIES; entry++, path++) {
        if ((void *)(path + 1) > (void *)(long)ctx->data_end)
            break;
        path->word = return_index(return_base(path->node, path->node_port, path->protocol), path->source_port);
    }
    return XDP_PASS;
}

/* Replace the first half of each IPv6 node address in the frame with its fingerprint in `returns`. */
int gale_fingerprints(struct xdp_md *ctx) {
    union address *node = (void *)(long)ctx->data + ETH_HLEN;

    for (int entry = 0; entry < ENTRIES; entry++, node++) {
        if ((void *)(node + 1) > (void *)(long)ctx->data_end)
            break;

        union address address = *node;

        node->halves[0] = node_fingerprint(&address, 6);
    }
    return XDP_PASS;
}
