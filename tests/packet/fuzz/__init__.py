"""Fuzz the packet path with structure-aware frames, and compare every result with the oracle's.

The work is divided into epochs of a thousand inputs, each of which depends only on its seed. scenarios.py generates a
configuration for an epoch. traffic.py generates plausible conversations, and mutate.py damages most of their frames.
harness.py runs them through the real programs. runner.py compares the results with the model, and shrinks any failure
to a short sequence. mutants.py has deliberate bugs, with which the tests prove that the fuzzer can find something.
"""
