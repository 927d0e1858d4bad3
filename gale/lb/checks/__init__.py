"""What a load balancer finds out about nodes: health checks, paths and open flows."""
