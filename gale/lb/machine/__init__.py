"""The machine around gale-lb: what is in the way there, and whether clients are answered."""
