"""Contains gale's gRPC servers and clients. No other package imports grpc.

gale-lb offers two services. Nodes call the node service (node_service.py) to fetch their settings and to stream health
checks. gale-ctl, gale-kubernetes and the other load balancers call the management API (`management/`). server.py opens
the ports, and every call passes through auth.py, which checks the caller's role and limits its rate. client.py is the
calling side, and turns gRPC's errors into one-line errors of gale.

This package decides nothing itself. It converts messages, and reaches the rest of gale-lb through the interfaces in
gale/contracts.py. `v1/` is generated from proto/.
"""

import os

# gRPC reads these settings from the environment when it is first used.

# gRPC cannot be limited to TLS 1.3. This is the only cipher suite left for TLS 1.2. It needs a pre-shared key,
# which gale does not have, so every TLS 1.2 handshake fails.
os.environ["GRPC_SSL_CIPHER_SUITES"] = "ECDHE-PSK-CHACHA20-POLY1305"
# Otherwise gRPC logs every failed handshake.
os.environ["GRPC_VERBOSITY"] = "ERROR"
# Use the system's resolver, which knows mDNS and all other sources of nsswitch.conf.
os.environ["GRPC_DNS_RESOLVER"] = "native"
# gale forks only to run commands. gRPC's handlers for a fork can abort such a child, which would fail a check.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
