"""The life of the BPF programs: build, load, take over, replace and repair."""
