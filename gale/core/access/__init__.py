"""Which clients are served: the lists of services, and bans."""
