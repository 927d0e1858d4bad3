// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file helps to keep the verifier's work small, and to show it the bounds of numbers.
 *
 * Where two branches join, the verifier follows the code after them only once, unless they have left different
 * constants in a variable that later selects a branch or a memory address. It then checks all that code once for each
 * constant, and several such variables multiply.
 */
#pragma once
#include <linux/types.h>

/*
 * Hide a variable's value from compilers after LLVM 14. LLVM 19 makes optimisations that the verifier cannot follow.
 * LLVM 14 does not, and would only generate more instructions.
 */
#if __clang_major__ > 14
#define HIDE_FROM_NEWER_LLVM(variable) asm volatile("" : "+r"(variable))
#else
#define HIDE_FROM_NEWER_LLVM(variable)
#endif

/*
 * Return a number unchanged, but make the verifier forget its value and its bounds. The verifier takes the difference
 * of two pointers to be unknown, while the CPU knows that a register minus itself is zero, and does not wait for it.
 *
 * The XOR is assembly too. LLVM 19 would otherwise move a caller's mask in front of it, and Linux 6.1 then sees no
 * bound.
 */
static __always_inline __u64 unknown_to_verifier(__u64 number) {
    __u64 zero;

    asm volatile("%1 = r10; %1 -= %1; %0 ^= %1" : "+r"(number), "=&r"(zero));
    return number;
}

/* Return 1 if `left` is less than `right`, and otherwise 0. LLVM would compile a comparison to a branch. */
static __always_inline __u64 is_less(__u64 left, __u64 right) {
    __u64 difference = left - right;

    asm volatile("" : "+r"(difference));
    return difference >> 63;
}

/* Return a size that is at least 1, cut to `most`, in a way that lets the verifier of Linux 6.1 see both bounds. */
static __always_inline __u64 bounded_size(__u64 size, const __u64 most) {
    size--;
    asm volatile("" : "+r"(size));
    if (size >= most)
        size = most - 1;
    asm volatile("" : "+r"(size));
    return size + 1;
}
