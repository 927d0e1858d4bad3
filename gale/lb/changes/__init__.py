"""Commits changes of the configuration, which come from operators, from an edited lb.toml, or from DNS answers."""
