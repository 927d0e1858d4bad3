"""Contains what the tests of all layers and the benchmarks share. It imports neither tests nor benchmarks.

docs/contributing/TESTING.md lists the modules that most tests need.
"""
