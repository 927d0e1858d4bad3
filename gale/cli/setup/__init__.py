"""Sets this machine up as a load balancer or a node, for `gale-ctl cluster init`, `cluster join` and `node join`.

`network` finds the interfaces, `files` writes the keys and the configuration without ever overwriting one, and `unit`
starts the daemon under systemd. `steps` has what the commands share. They are in subcommands/joining.py and
subcommands/node_join.py.
"""
