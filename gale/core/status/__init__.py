"""Computes the status that operators see, so that one state has one description everywhere.

`nodes.py`, `services.py` and `load_balancers.py` describe the parts of a cluster, in the words of `terms.py`.
`reports.py` combines what the load balancers say about themselves. `verdict.py` decides from those descriptions whether
clients are served, and lists the problems. `events.py` turns stored events into sentences, and `problems.py` has the
remedies. gale-ctl, the status page, the metrics and the log only present the results.
"""
