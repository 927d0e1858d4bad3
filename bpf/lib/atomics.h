// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file has the accesses to shared words whose instructions are chosen at load time, so that one compilation serves
 * every processor. Each is compiled as a mark and a plain access, and gale/linux/bpf/atomics.py replaces both. The mark
 * is not a valid instruction, so the kernel would refuse a program that still had one.
 */
#pragma once
#include <linux/types.h>

#define ATOMIC_MARK ".quad 0x63696d6f7461ffff\n"

/* Load a word, without letting other loads move across this one. */
static __always_inline __u64 read_word(__u64 *word) {
    __u64 value;

    asm volatile(ATOMIC_MARK "%0 = *(u64 *)%1" : "=&r"(value) : "m"(*word) : "memory");
    return value;
}

/* Store a word, which other CPUs see only after all earlier stores. */
static __always_inline void write_word(__u64 *word, __u64 value) {
    asm volatile(ATOMIC_MARK "*(u64 *)%1 = %0" : "+r"(value) : "m"(*word) : "memory");
}

/*
 * Add to a counter atomically, and return its previous value. BCC compiles for the oldest BPF instruction set, for
 * which LLVM 20 and newer refuse any use of the result of __sync_fetch_and_add().
 */
static __always_inline __u64 fetch_and_add(__u64 *counter, __u64 value) {
    asm volatile(ATOMIC_MARK "lock *(u64 *)%1 += %0" : "+r"(value) : "m"(*counter) : "memory");
    return value;
}
#define fetch_and_increment(counter) fetch_and_add(counter, 1)
