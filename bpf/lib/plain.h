// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file passes a plain packet from the public side's fast path to its global functions. */
#pragma once
#include "lib/parse.h"

/* These are the arguments that the fast path passes to its global functions. */
struct plain_args {
    __u32 index; /* This is the flow's index in `flows`, or the first one that a new flow tries. */
    __u16 listener;
    __u8 tags : 2, version : 6;
    __u8 egress; /* The function returns packet.egress here. */
};

/* Start a packet with the link layer of a frame that the fast path has parsed. */
static __always_inline bool load_plain_frame(struct packet *packet, struct xdp_md *ctx, const struct plain_args *args) {
    *packet = (struct packet){.data = FRAME(ctx), .end = FRAME_END(ctx)};
    if (!args || packet->data + LINK_HEADER_MAX > packet->end)
        return false;

    const struct vlan_tag *tags = packet->data + ETH_HLEN;

    packet->eth = packet->data;
    packet->listener = args->listener;
    packet->tags = args->tags;
    packet->tpid = frame_protocol(packet->eth);
    /* These avoid branches, because the verifier would follow each one. */
    packet->vlan[0] = tags[0].control * ((packet->tags + 1) / 2);
    packet->vlan[1] = tags[1].control * (packet->tags / 2);
    packet->ip = packet->data + ip_offset(&packet->meta);
    return true;
}

/*
 * Read a plain packet's fields again, which is cheaper than passing all of its metadata. The fast path has checked the
 * headers, so only the bounds are checked here, for the verifier.
 */
static __always_inline bool load_plain_packet(struct packet *packet, struct xdp_md *ctx, const struct plain_args *args,
                                              const int version) {
    if (!load_plain_frame(packet, ctx, args))
        return false;
    locate_plain_transport(packet, version);
    if (packet->transport + QUOTED_BYTES > packet->end)
        return false;
    read_plain_ip(packet, version);
    packet->source_port = ((const __be16 *)packet->transport)[0];
    packet->destination_port = ((const __be16 *)packet->transport)[1];
    if (packet->protocol == IPPROTO_UDP)
        return true;
    if (packet->protocol != IPPROTO_TCP || packet->transport + sizeof(struct tcphdr) > packet->end)
        return false;
    packet->tcp_flags = ((const __u8 *)packet->transport)[13];
    return true;
}

#define USUAL_HEADERS (sizeof(struct iphdr) + sizeof(struct tcphdr))

/*
 * Return true for TCP over IPv4 without a VLAN tag. Most frames are like that, so the fast path is compiled once more
 * just for them. The compiler then knows their protocol and offsets, and leaves out many instructions.
 */
static __always_inline bool is_usual_frame(const void *frame) {
    const struct iphdr *ip = frame + ETH_HLEN;

    return frame_protocol(frame) == bpf_htons(ETH_P_IP) && ip->protocol == IPPROTO_TCP;
}

/* Read the fields of a usual frame as if its packet were plain. Return false if it is too short. */
static __always_inline bool load_usual_packet(struct packet *packet, struct xdp_md *ctx) {
    void *frame = FRAME(ctx);

    *packet = (struct packet){.data = frame, .end = FRAME_END(ctx), .eth = frame, .ip = frame + ETH_HLEN};
    locate_plain_transport(packet, 4);
    if (packet->transport + sizeof(struct tcphdr) > packet->end)
        return false;
    read_plain_ip(packet, 4);
    packet->protocol = packet->flow_protocol = IPPROTO_TCP;
    packet->source_port = ((const __be16 *)packet->transport)[0];
    packet->destination_port = ((const __be16 *)packet->transport)[1];
    packet->tcp_flags = ((const __u8 *)packet->transport)[13];
    return true;
}

/* Report to the fast path whether TC has to send the frame, and return the verdict. */
static __always_inline enum verdict finish_plain_send(enum verdict verdict, const struct packet *packet,
                                                      struct plain_args *args) {
    args->egress = packet->egress;
    return verdict;
}
