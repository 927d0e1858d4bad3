"""Fuzz the packet path with structure-aware frames, and compare every result with the oracle's.

The work is divided into epochs of a thousand inputs, each of which depends only on its seed. scenarios.py generates a
configuration for an epoch. traffic.py generates plausible conversations, and mutate.py damages most of their frames.
harness.py runs them through the real programs. runner.py compares the results with the model, and shrinks any failure
to a short sequence. mutants.py has deliberate bugs, with which the tests prove that the fuzzer can find something.

Every change to bpf/ needs the same change in the oracle. It does not model `syn_cookies = "auto"`, splicing at floating
addresses, refusals by connection limits, or the connection log, so tests with chosen frames cover those. test_fuzz.py
lists the verdicts that the fuzzer need not reach, and test_flow_mirror.py fuzzes the messages between load balancers.

The kernel's test runs show neither the outgoing interface nor the outermost VLAN tag of a frame that TC sends. Use a
test with real sockets for those (tests/packet/network.py).
"""
