"""What `gale-lab up --site` adds to a lab: routers, firewalls, a strict switch and other programs."""
