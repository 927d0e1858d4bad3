// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file stands in for the kernel header. It sets the one option that BCC checks before it offers its helpers. */
#define CONFIG_BPF_SYSCALL 1
