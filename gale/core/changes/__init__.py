"""Decides how the cluster's configuration may change, and applies the changes to the replicated state.

Every entry belongs to one owner, such as lb.toml, an operator or a Kubernetes cluster. A Change
(config/config_change.py) replaces entries of one owner, and owners.py applies it to the state. edits.py turns a small
command into a Change, and file_edits.py and merge.py do that for an edited lb.toml. validation.py has the rules between
entries, openings.py refuses what would let unnamed clients in, and warnings.py finds the harm that a valid change may
still do.
"""
