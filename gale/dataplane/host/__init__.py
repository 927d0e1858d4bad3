"""Declares what gale-lb needs from the machine that it runs on."""
