"""Finds this machine's addresses, and manages the WireGuard interface and the tunnel sources that lead to the nodes."""
