"""Issues the certificates of a lab with TLS: a CA, one certificate per load balancer and node, and an operator's.

The files are named after the instances: lb-0.crt, node-0.crt and so on, and operator.crt.
"""

import os
from datetime import UTC, datetime
from pathlib import Path

from gale.net.certificates import issue, make_ca, write
from gale.net.identities import Identity, Role
from gale.net.tls import Credentials
from gale_lab.topology import InstanceRole as LabRole
from gale_lab.topology import Topology

OPERATOR = "operator"


def issue_all(directory: Path, topology: Topology) -> None:
    """Create a CA in `directory`, and issue the certificates of the operator, the load balancers and the nodes."""
    now = datetime.now(UTC)
    ca = make_ca(now)
    write(directory, "ca", ca)
    write(directory, OPERATOR, issue(ca, Identity(Role.OPERATOR, OPERATOR), now))
    for instance in topology.instances:
        if instance.role is LabRole.LOAD_BALANCER and instance.private:
            write(directory, instance.name, issue(ca, Identity(Role.LOAD_BALANCER, instance.private), now))
        elif instance.role is LabRole.NODE:
            write(directory, instance.name, issue(ca, Identity(Role.NODE, instance.name), now))


def files(directory: Path, stem: str) -> dict[str, str]:
    """Return the paths of one certificate, its key and the CA, under the keys that the [tls] table uses."""
    return {"ca": f"{directory}/ca.crt", "cert": f"{directory}/{stem}.crt", "key": f"{directory}/{stem}.key"}


def toml(directory: Path, stem: str) -> str:
    """Return the [tls] table for the configuration file of the instance named `stem`."""
    lines = "".join(f'{key} = "{path}"\n' for key, path in files(directory, stem).items())
    return f"\n[tls]\n{lines}"


def environment(directory: Path) -> dict[str, str]:
    """Return the environment variables that make gale-ctl use the operator's certificate."""
    return {f"GALE_{key.upper()}": path for key, path in files(directory, OPERATOR).items()}


def own_credentials() -> Credentials | None:
    """Return the credentials that this process's environment names, or None if it names none."""
    ca, cert, key = (os.environ.get(name) for name in ("GALE_CA", "GALE_CERT", "GALE_KEY"))
    return Credentials(Path(ca), Path(cert), Path(key)) if ca and cert and key else None
