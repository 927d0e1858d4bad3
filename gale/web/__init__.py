"""Serves gale's HTTP endpoints: metrics for Prometheus, health and readiness probes, and the status page.

The server shares the event loop with Raft and the leases, so it must never hold that loop for long. http.py limits
every size and time, results are cached for a second, and long responses are built in time slices. server.py opens the
ports and has the handlers that all three daemons share.

Nothing is counted here. Each daemon has a site (site.py, node_metrics.py, kubernetes_site.py) that turns a snapshot of
its state into responses. The only request that changes anything is a drain from the status page (commands.py).
"""
