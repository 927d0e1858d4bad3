// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This empty file stands in for the kernel header. BCC includes it for socket filters, which gale does not use. */
