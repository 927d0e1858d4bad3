"""Manages this load balancer's place in its cluster: founding, joining, certificates, removal, backups and restores."""
