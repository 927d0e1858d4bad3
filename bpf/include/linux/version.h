// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file stands in for the kernel header. It names the oldest kernel that gale supports. BCC only checks whether
 * that is newer than 4.8.
 */
#pragma once
#define KERNEL_VERSION(major, minor, patch) (((major) << 16) + ((minor) << 8) + (patch))
#define LINUX_VERSION_CODE KERNEL_VERSION(6, 1, 0)
