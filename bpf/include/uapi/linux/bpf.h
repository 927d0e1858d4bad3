// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file is empty because BCC has its own copy of the BPF user API, and includes it first. */
