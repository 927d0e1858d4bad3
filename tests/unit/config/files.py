"""Loads configuration files from text."""

import re
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from gale.config import load_lb
from gale.errors import ConfigError

MINIMAL_LB = '[public_interface]\nnet_interface_public = "eth0"\n'
MINIMAL_NODE = '[load_balancer]\naddresses = [{ ip = "192.168.1.2" }]\n'


def loaded(content: str | bytes, load: Callable[[Path], Any] = load_lb) -> Any:
    with TemporaryDirectory() as folder:
        file = Path(folder, "given.toml")
        file.write_bytes(content.encode() if isinstance(content, str) else content)
        return load(file)


def refusal(content: str | bytes, load: Callable[[Path], Any] = load_lb) -> str:
    """Return the message with which a file is refused. It must be one line that begins with the file's path."""
    with pytest.raises(ConfigError) as refused:
        loaded(content, load)
    assert re.fullmatch(r"/[^:]*/given\.toml: .*", str(refused.value))
    return str(refused.value)
