"""Runs the control loop of gale-lb, and defines the features that plug into it.

controller.py takes the steps, at the times that scheduler.py chooses. In each one, reconciler.py writes the state to
the kernel, and every Feature (feature.py) gets a turn. state_in_force.py provides that state, which is a private copy
while there is no quorum. Features never see the controller. They read the state and the log through local.py.
"""
