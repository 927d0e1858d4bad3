"""Keeps the kernel's knowledge of open connections correct, for least connections, limits and slots that move."""
