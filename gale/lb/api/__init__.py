"""Opens the gRPC ports, and answers the queries and commands that arrive there or at the status page."""
