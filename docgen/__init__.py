"""Generates the lists in docs/reference/ from gale's declarations. `make reference` runs it."""
