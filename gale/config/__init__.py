"""Reads lb.toml and node.toml into immutable values, and writes TOML.

A file is read in two stages. reading.py parses it and checks it against msgspec structures that mirror its tables.
lb.py and node.py then apply the rules between keys, and return an LbConfig or a NodeConfig. The keys that all load
balancers share, such as services, are declared and validated in gale.core.config, because the replicated log has to
apply the same rules.

An invalid file raises ConfigError, whose single line names the file, the key, its value and the broken rule.
"""

from gale.config.effective import EffectiveConfig
from gale.config.lb import LbConfig, load_lb
from gale.config.node import NodeConfig, load_node
from gale.config.reading import TlsFiles

__all__ = ["EffectiveConfig", "LbConfig", "NodeConfig", "TlsFiles", "load_lb", "load_node"]
