// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file stands in for the kernel header. BCC needs it to size tracing buffers, which gale does not use. */
#define PAGE_SIZE 4096
