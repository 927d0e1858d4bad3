"""Defines services, members, health checks and floating addresses, and decides how the configuration may change.

Each key is declared once, as a field of a frozen dataclass (keys.py). Reading, validation, export, hashing and encoding
follow from that declaration, so lb.toml, the API and the log all apply the same rules. service.py, check.py and
listed_node.py have the keys, and validation.py has the rules between entries.

Every entry belongs to one owner, such as lb.toml, an operator or a Kubernetes cluster. A Change (change.py) replaces
entries of one owner, and owners.py applies it to the state. edits.py turns a small command into a Change, and
file_edits.py and merge.py do that for an edited lb.toml. The remaining modules decide which members get traffic:
member_health.py counts votes on their checks, and on_failure.py says which connections survive a failure.
"""
