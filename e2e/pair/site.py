"""Builds the site of a pair: clients, servers and both load balancers are on one network."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from typing import TypeVar

from e2e.comparison.hosts import PAIR, FreshHost, stopped_lab
from e2e.comparison.product import Product
from gale_lab.cluster import Lab
from tests.support.labs import BARE, lab_prefix

ADDRESS, INTERFACE = "10.77.2.50", "private"
ROUTER = "lb-0"
AnyProduct = TypeVar("AnyProduct", bound=Product)


def pair_lab() -> AbstractContextManager[Lab]:
    """Build a lab with two servers and four empty machines: the router, the pair, and a spare one."""
    return stopped_lab(lab_prefix("gale-pair"), replace(BARE, load_balancers=4))


@contextmanager
def pair_of(product: type[AnyProduct], lab: Lab) -> Iterator[AnyProduct]:
    """Yield a product on two newly installed machines. It is not set up yet."""
    hosts = [FreshHost(lab, name) for name in PAIR]
    for host in hosts:
        host.shell(f"ip route replace default via {lab.topology.instance(ROUTER).private}")
    with closing(product(hosts, ADDRESS, INTERFACE)) as pair:
        yield pair
