"""Keeps the connection log of one load balancer: a record for each connection of the services with `log = true`.

The packet path writes the records (bpf/flows/connection_log.c), and keeps them while gale-lb is slow or stopped.
recorder.py collects them about once a second, segments.py appends them to files within a size limit, and search.py
reads them back for `gale-ctl flows history`. journal.py can copy them to the journal. The disk is used only from other
threads, so a slow one delays no lease. The log is not replicated.
"""
