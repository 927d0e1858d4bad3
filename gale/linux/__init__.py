"""Access to the Linux kernel that knows nothing of services: BPF and netlink."""
