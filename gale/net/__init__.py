"""Provides the networking code that gale-lb and gale-node share, apart from gRPC and the packet path.

Incoming connections pass through a listener with limits (listener.py), and gRPC calls through rate limits
(rate_limit.py), so that an unauthenticated client cannot exhaust the process. tls.py loads and reloads the credentials
for mutual TLS, and certificates.py issues them.

For outgoing health checks, probe.py runs one check over TCP, TLS, HTTP or ICMP, or as a command. It reports the result
and leaves the decision about a node's health to gale.core.
"""
