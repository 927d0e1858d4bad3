"""gale-kubernetes: Services of type LoadBalancer as services of gale. Only api_server.py imports lightkube."""
