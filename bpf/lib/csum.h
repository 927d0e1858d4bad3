// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file updates Internet checksums incrementally (RFC 1624, equation 3). In one's complement arithmetic:
 *
 *     new = ~(~old + ~from + to)
 *
 * One's complement sums do not depend on byte order, so values are added just as they are loaded. They do not depend on
 * the order of the additions either, so changes are summed in 64 bits and folded once.
 *
 * Zero has two forms in this arithmetic, 0x0000 and 0xffff. A header is never all zeroes, so its full sum never folds
 * to 0x0000, and its checksum is never 0xffff. The same holds here, because ~from + to is never 0x0000, and a sum of
 * such numbers never folds to it. The result therefore equals a full recomputation for every packet that arrived with a
 * correct checksum. A wrong checksum stays wrong, and the receiver discards the packet.
 */
#pragma once
#include <linux/types.h>

/*
 * Return what changing some fields adds to a sum, given the sums of their old and new values, which are below 2^33.
 * One subtraction from a multiple of 0xffff replaces the complement of each field.
 */
static __always_inline __u64 csum_change(__u64 from, __u64 to) {
    return (0xffffULL << 18) + to - from;
}

/* Return what changing a 32-bit field adds to a sum. */
static __always_inline __u64 csum_change32(__be32 from, __be32 to) {
    return (__u64)(__u32)~from + to;
}

/* Return what changing a 16-bit field adds to a sum. */
static __always_inline __u64 csum_change16(__be16 from, __be16 to) {
    return (__u64)(__u16)~from + to;
}

/*
 * Fold a sum below 2^48 to 16 bits. The multiplication adds the sum's three 16-bit words in the product's top word. It
 * adds them in the word below too, and the carry from there is the end-around carry.
 */
static __always_inline __u16 csum_fold(__u64 sum) {
    return sum * 0x0001000100010001 >> 48;
}

/* Return the checksum after a change. */
static __always_inline __u16 csum_apply(__u16 checksum, __u64 change) {
    return ~csum_fold((__u16)~checksum + change);
}

/* Return true if a change amounts to zero, as it does for the ports of a client that keeps its own port. */
static __always_inline bool csum_unchanged(__u64 change) {
    return csum_fold(change) == 0xffff;
}
