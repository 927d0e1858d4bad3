"""Finds out how gale is installed, where its manual is, and which versions it runs on."""
