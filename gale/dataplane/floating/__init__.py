"""Floating addresses in the kernel: who answers for them, and how neighbours learn it."""
