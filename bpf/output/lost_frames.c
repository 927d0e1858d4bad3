// SPDX-License-Identifier: (Apache-2.0 OR GPL-2.0-only)
/*
 * This file counts the frames that a driver does not send after XDP has forwarded them. Its programs run at the
 * kernel's tracepoints, and only while gale-lb does (gale/dataplane/inspection/lost_frames.py). It is compiled
 * separately.
 *
 * Tracepoints fire for all network namespaces, so the programs look at the interface's own. They get the offsets of the
 * kernel's fields as load-time constants.
 */
#define BPF_LICENSE GPL

#include <uapi/linux/bpf.h>
#include "load_constants.h"

struct loss {
    __u32 ifindex;
    __u32 error; /* This is the driver's errno, or 0 if it has taken only some of the frames. */
};
BPF_HASH(lost_frames, struct loss, __u64, 1024);

/* Read a field of a kernel struct. The helper is called by its number, because BCC may replace it with an older one. */
static __always_inline __u64 kernel_field(__u64 address) {
    __u64 value = 0;

    ((long (*)(void *, __u32, __u64))BPF_FUNC_probe_read_kernel)(&value, sizeof(value), address);
    return value;
}

/* Count frames for an interface. `device` is a struct net_device in the same network namespace. */
static __always_inline void count_lost(__u64 device, __u32 ifindex, int error, __u64 frames) {
    struct loss loss = {ifindex, -error};
    __u64 zero = 0;

    if (kernel_field(kernel_field(device + NAMESPACE_OFFSET) + COOKIE_OFFSET) != NAMESPACE_COOKIE)
        return;

    __u64 *count = lost_frames.lookup_or_try_init(&loss, &zero);

    if (count)
        __sync_fetch_and_add(count, frames);
}

#define IFINDEX(device) ((__u32)kernel_field((device) + IFINDEX_OFFSET))

/* xdp_devmap_xmit(from, to, sent, drops, error) follows each batch of redirected frames. */
int gale_lost_batch(struct bpf_raw_tracepoint_args *ctx) {
    if ((int)ctx->args[3] > 0)
        count_lost(ctx->args[1], IFINDEX(ctx->args[1]), ctx->args[4], (int)ctx->args[3]);
    return 0;
}

/*
 * xdp_redirect_err(from, program, target, error, map_type, map_id, index) reports a frame that never got into a batch.
 * An entry of a devmap begins with its device. A bond redirects without a map, and `index` is then its port.
 */
int gale_lost_frame(struct bpf_raw_tracepoint_args *ctx) {
    __u32 ifindex = (__u32)ctx->args[4] == BPF_MAP_TYPE_DEVMAP ? IFINDEX(kernel_field(ctx->args[2])) : ctx->args[6];

    count_lost(ctx->args[0], ifindex, ctx->args[3], 1);
    return 0;
}

/* xdp_exception(device, program, action) also repeats failed redirects, which are counted above. */
int gale_lost_tx(struct bpf_raw_tracepoint_args *ctx) {
    if ((__u32)ctx->args[2] == XDP_TX)
        count_lost(ctx->args[0], IFINDEX(ctx->args[0]), 0, 1);
    return 0;
}
