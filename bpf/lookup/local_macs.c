// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file decides whether a frame is addressed to this machine. A switch floods frames when it has forgotten a port,
 * and every load balancer has the service addresses. One that forwarded another's frames would duplicate datagrams and
 * reset connections. Broadcast and multicast frames are not meant for a service either (RFC 1122, 3.3.6).
 *
 * An interface can have more MAC addresses than its own, such as those of macvlans (VRRP) and those that were added by
 * hand. They are in `local_macs`, which is consulted only if the first comparison fails.
 */

/* Return true if `local_macs` has this MAC address for the given side. */
static __always_inline bool is_local_mac(__u64 mac, enum side side) {
    __u64 key = (__u64)side << 48 | mac;

    return local_macs.lookup(&key);
}

/*
 * Return true if a frame on the public side is for this machine. The caller has checked that its destination MAC
 * address is readable.
 */
static __always_inline bool for_this_machine(const void *frame) {
    __u64 mac = mac_number(frame), own = UPLINK->mac;

    return likely(mac == own) || !own || is_local_mac(mac, PUBLIC_SIDE);
}

#define BOND_PORT_MAC 2 /* In `local_macs`, this marks a port of a bond in mode balance-alb. */

/* This is for_this_machine(), but it replaces a bond port's address, because replies may leave by another port. */
static __always_inline bool accept_frame(void *frame, const enum side side) {
    __u64 mac = mac_number(frame), own = side == PUBLIC_SIDE ? UPLINK->mac : UPLINK->private;

    if (likely(mac == own) || !UPLINK->mac)
        return true;

    const __u8 *kind = local_macs.lookup(&(__u64){(__u64)side << 48 | mac});

    if (kind && *kind == BOND_PORT_MAC)
        write_mac(frame, own);
    return kind;
}

/*
 * Return true for a frame between two macvlans of this machine. The kernel passes those through the TC hook of their
 * parent, from which a reply could only go out to the wire. hairpin.c handles them on the macvlan instead.
 */
static __always_inline bool is_between_macvlans(const void *frame, const void *end, enum side side) {
    const struct ethhdr *eth = frame;

    if ((void *)(eth + 1) > end)
        return false;

    __u64 to = mac_number(eth->h_dest), own = side == PUBLIC_SIDE ? UPLINK->mac : UPLINK->private;

    return unlikely(to != own) && is_local_mac(to, side) && is_local_mac(mac_number(eth->h_source), side);
}

/* These two come from linux/if_packet.h, whose stand-in in include/ is empty. */
#define PACKET_OTHERHOST 3
#define PACKET_HOST 0

/*
 * Return true if a frame on the private side is for this machine. The kernel has already compared it with the
 * interface's own address.
 */
static __always_inline bool for_this_machine_tc(const struct __sk_buff *skb, const void *frame) {
    return likely(skb->pkt_type == PACKET_HOST) || !UPLINK->mac || is_local_mac(mac_number(frame), PRIVATE_SIDE);
}
