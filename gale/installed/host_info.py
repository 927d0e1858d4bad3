"""Collects the versions of gale, its libraries and the operating system, for bug reports."""

import os
import platform
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version

import gale

LIBRARIES = ("click", "cryptography", "grpcio", "msgspec", "protobuf", "pyroute2", "pysyncobj", "uvloop")


def machine() -> dict[str, str]:
    """Return a version or a description for each component, by its name."""
    versions = {
        "gale": gale.__version__,
        "kernel": f"{platform.release()} {platform.version()}",
        "architecture": platform.machine(),
        "processors": str(os.cpu_count()),
        "python": platform.python_version(),
    }
    with suppress(OSError):
        versions["distribution"] = platform.freedesktop_os_release().get("PRETTY_NAME", "")
    for library in LIBRARIES:
        with suppress(PackageNotFoundError):
            versions[library] = version(library)
    return versions
