"""Implements `gale-lab demo`, which injects failures under real traffic and shows the results live.

demo.py runs the steps and checks their outcome, so the demo is also a test: it fails if a request fails outside the
short periods in which that is expected (incidents.py). scene.py condenses the traffic counts and the load balancers'
status into a Scene, and board.py draws a Scene for a terminal. Only demo.py touches the lab.
"""
