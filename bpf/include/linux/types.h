// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file stands in for the kernel header. It provides the user API's types, and the short names that BCC's helpers.h
 * expects. It includes the user API's header by its full path, because both files have the same name.
 */
#pragma once
#include "/usr/include/linux/types.h"

typedef __u8 u8;
typedef __u16 u16;
typedef __u32 u32;
typedef __u64 u64;
typedef __s8 s8;
typedef __s16 s16;
typedef __s32 s32;
typedef __s64 s64;
typedef _Bool bool;
typedef unsigned long size_t;
typedef unsigned long uintptr_t;
#define NULL ((void *)0)
#define true 1
#define false 0
