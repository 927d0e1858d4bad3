// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/* This file redirects the kernel's name for the user API's types to the stand-in that provides them. */
#include <linux/types.h>
