---
# These set the keys of lb.toml that have the same names without gale_lb_.
gale_lb_clients_port: 8080
# This is the port on the nodes. In mode l4, the load balancers check that it accepts TCP connections, unless
# gale_lb_forwarding_more or gale_lb_more mentions a check or UDP.
gale_lb_target_port: 80
gale_lb_mode: l4
gale_lb_checks_timeout: '{{ gale_checks_timeout | default("5s") }}'
# Unlike gale's own defaults, these two turn automatic bans of nodes on.
gale_lb_black_list_after_fails: 5
gale_lb_black_list_expiry: 5m
# These are additional keys for [public_interface] and [forwarding], written as in lb.toml.
gale_lb_public_more: ""
gale_lb_forwarding_more: ""
# These are additional tables for lb.toml.
gale_lb_more: ""
