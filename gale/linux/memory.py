"""Returns memory that this process no longer uses to the kernel."""

import ctypes


def release_free_memory() -> None:
    """Release the free pages of the C heap. glibc keeps them otherwise, and other C libraries lack the call."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)
