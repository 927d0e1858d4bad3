"""BPF: compiles and loads programs, and reads and writes maps."""
