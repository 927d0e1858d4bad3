// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file provides BPF global functions, which BCC does not support by itself. The verifier checks a global function
 * once, however many callers it has. README.md has the rules for writing them. There are three forms:
 *
 *     long name(struct some *values)    CALL(name, &values)
 *     long name(struct call call)       CALL_ON(name, ctx, &values)
 *     long name(struct xdp_md *ctx)     CALL_CTX(name, ctx)
 *
 * A function may also return `enum verdict` or `enum step` instead of `long`, and its calls then have that type.
 *
 * BCC does not link functions, and it treats a second parameter as a register of a kprobe. So BCC is made to see each
 * function as a program with one parameter, and each call as a call of a helper whose number encodes the function and
 * the size of its values. gale/linux/bpf/functions.py defines FUNCTION_name and RESULT_name for each line that
 * begins such a definition, and links the functions afterwards.
 *
 * The values must be plain numbers, because the verifier does not track pointers stored among them. It also assumes
 * that the pointer to the values may be NULL, so every function has to check it.
 */
#pragma once

/* This is one parameter in C, but it is passed in two BPF registers. */
struct call {
    void *ctx, *values;
};

/* This is the helper number that stands for a call until the function is linked. */
#define CALL_NUMBER(name, with_ctx, size) (0x40000000UL | FUNCTION_##name << 16 | (with_ctx) << 15 | (size))
#define CALL(name, values) ((RESULT_##name (*)(void *))CALL_NUMBER(name, 0, sizeof(*(values))))(values)
#define CALL_ON(name, ctx, values)                                                                                     \
    ((RESULT_##name (*)(void *, void *))CALL_NUMBER(name, 1, sizeof(*(values))))(ctx, values)
#define CALL_CTX(name, ctx) ((RESULT_##name (*)(void *))CALL_NUMBER(name, 1, 0))(ctx)

/*
 * `return JUMP(name, ctx)` works like a tail call: the function takes over the program's stack. It may be used only
 * directly in a program, or in a function that is itself reached by a jump. With it, the full path does not pay for the
 * program's own stack.
 */
#define JUMP(name, ctx) ((long (*)(void *, long))(CALL_NUMBER(name, 1, 0) | 0x20000000UL))(ctx, 0)

/*
 * This jumps if a value is not 0. The compiler sees no branch, so the rest of the program stays as it would be without
 * one. The first instruction only names the two registers, and the linker replaces both instructions.
 */
#define JUMP_IF(value, name, ctx)                                                                                      \
    asm volatile("%0 = %1; call %2" : : "r"(ctx), "r"((__u64)(value)), "i"(CALL_NUMBER(name, 0, 0) | 0x20000000UL))

#define NO_ACTION 0x100 /* A fast path returns this for a packet that it leaves to the full path. */

/* DRY_RUN is true in the build for explanations, which must not change any state (explain.h). */
#ifdef WITH_EXPLAIN
#define DRY_RUN true
#else
#define DRY_RUN false
#endif
