"""Contains the five programs: gale-lb, gale-node, gale-ctl, gale-lab and gale-kubernetes.

Only this package reads arguments and environment variables, and only it prints. Each program is a module with a click
command called `main`, which reads its options and then hands over to the packages below. The subcommands of gale-ctl
are in `subcommands/`.

Start-up time matters, because scripts and shell completion run gale-ctl often. Slow libraries such as gRPC, rich and
YAML are therefore imported inside the functions that need them (see lazy.py). Every error is printed as one line (see
errors.py).
"""
