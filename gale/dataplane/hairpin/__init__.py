"""Servers on this machine, and clients that do not come by the public interface (bpf/hairpin.c)."""
