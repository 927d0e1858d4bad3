"""Guesses from a service's configuration whether its server or its client sends the first bytes of a connection.

That matters wherever gale answers the TCP handshake itself. A client that waits for a greeting sends nothing from which
gale could read a server name, and nothing that would make gale repeat a lost packet.
"""

from gale.core.config.check import Check
from gale.core.config.service import Service

# These are the usual ports of FTP, SSH, Telnet, SMTP, POP3, NNTP, IMAP, submission, MySQL, Sieve, NATS and VNC.
SERVER_FIRST_PORTS = frozenset((21, 22, 23, 25, 110, 119, 143, 587, 3306, 4190, 4222, 5900))
# These are the usual ports of HTTP, and of protocols that begin with a TLS handshake.
CLIENT_FIRST_PORTS = frozenset((80, 443, 465, 636, 853, 990, 993, 995, 5061, 5671, 6443, 8080, 8443, 8883))


def speaks_first(service: Service) -> bool | None:
    """Return True if the service's server speaks first, False if its client does, and None if nothing shows which."""
    check = service.check
    if check and check.on(service.target_port).probed_port == service.target_port and not check.is_bare:
        return _expects_greeting(check)
    ports = {port for pair in service.all_ports() for port in pair}
    if not SERVER_FIRST_PORTS.isdisjoint(ports):
        return True
    return False if service.port in CLIENT_FIRST_PORTS and not service.ports else None


def cookie_warning(service: Service | None) -> str:
    """Return a warning if a service always uses SYN cookies although its server seems to speak first."""
    if service is None or service.syn_cookies != "always" or not speaks_first(service):
        return ""
    return (
        f'service {service.name}: its server seems to speak first, so with syn_cookies = "always" a client whose last'
        ' packet of the handshake is lost waits for ever: use "auto" or "off"'
    )


def _expects_greeting(check: Check) -> bool:
    return bool(check.tcp) and not check.dialogue[0].data
