"""Changes the configuration of this machine in a way that can always be undone. gale-lb and gale-node both use it.

A feature does not change the machine itself. It declares requirements, such as "this sysctl has this value" or "this
address is on the loopback interface". `reconcile` compares them with the machine and with an undo log, applies what is
missing, and reverts the recorded changes that nothing requires any more. Starting, repairing and cleaning up are
therefore the same operation: cleaning up is a comparison with no requirements.

Three rules keep that safe. A change is recorded before it is made, so it can be undone even if the process is killed
halfway. What was already in place is not recorded, so gale never removes something that it has not added. And a value
that an operator has changed after gale set it is not restored.

`plan.py` has the types and the pure comparison, and `reconcile.py` carries a plan out. `sysctls.py`, `routing.py` and
`interfaces.py` define the kinds of change.
"""
