// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * Which frames are for this machine. A switch that has forgotten a port floods, and every load balancer has the
 * services' addresses: who forwards what is for another one, doubles datagrams and resets connections. Frames for all
 * or for a group carry nothing for a service either (RFC 1122, 3.3.6).
 *
 * An interface answers to more than its own address: to those of macvlans on it (VRRP), and what was added by hand.
 * They are in `local_macs`, which is asked when the first comparison fails.
 */

static __always_inline bool is_local_mac(__u64 mac, enum side side) {
    __u64 key = (__u64)side << 48 | mac;

    return local_macs.lookup(&key);
}

/* `frame` has a destination. */
static __always_inline bool for_this_machine(const void *frame) {
    __u64 mac = mac_number(frame), own = UPLINK->mac;

    return likely(mac == own) || !own || is_local_mac(mac, PUBLIC_SIDE);
}

static __always_inline bool is_multicast_frame(const __u8 *frame, const void *end) {
    return (void *)(frame + 1) <= end && *frame & 1;
}

#define PACKET_OTHERHOST 3
#define PACKET_HOST 0 /* linux/if_packet.h, for which include/ has a stand-in without it */

/* The kernel has compared the frame with the interface's own address. */
static __always_inline bool for_this_machine_tc(const struct __sk_buff *skb, const void *frame) {
    return likely(skb->pkt_type == PACKET_HOST) || !UPLINK->mac || is_local_mac(mac_number(frame), PRIVATE_SIDE);
}
