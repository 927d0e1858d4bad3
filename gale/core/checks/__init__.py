"""What a load balancer concludes from its own checks of nodes."""
