// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file implements SipHash-2-4, the keyed hash behind gale's SYN cookies and its messages to other load balancers.
 */
#pragma once
#include <linux/types.h>

static __always_inline __u64 rotate_left(__u64 word, const int bits) {
    return word << bits | word >> (64 - bits);
}

/* Apply rounds of SipHash to its state. */
static __always_inline void sip_rounds(__u64 v[4], const int rounds) {
#pragma unroll
    for (int round = 0; round < rounds; round++) {
        v[0] += v[1];
        v[2] += v[3];
        v[1] = rotate_left(v[1], 13) ^ v[0];
        v[3] = rotate_left(v[3], 16) ^ v[2];
        v[0] = rotate_left(v[0], 32) + v[3];
        v[2] += v[1];
        v[1] = rotate_left(v[1], 17) ^ v[2];
        v[3] = rotate_left(v[3], 21) ^ v[0];
        v[2] = rotate_left(v[2], 32);
    }
}

/* Return the hash of `count` 64-bit words, under the two halves of a key. */
static __always_inline __u64 siphash_words(const __u64 *words, const int count, __u64 key0, __u64 key1) {
    __u64 v[4] = {key0 ^ 0x736f6d6570736575, key1 ^ 0x646f72616e646f6d, key0 ^ 0x6c7967656e657261,
                  key1 ^ 0x7465646279746573};

#pragma unroll
    for (int i = 0; i <= count; i++) {
        __u64 word = i < count ? words[i] : (__u64)(8 * count) << 56;

        v[3] ^= word;
        sip_rounds(v, 2);
        v[0] ^= word;
    }
    v[2] ^= 0xff;
    sip_rounds(v, 4);
    return v[0] ^ v[1] ^ v[2] ^ v[3];
}
