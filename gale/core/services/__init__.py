"""Services: what they are, and which are valid."""
