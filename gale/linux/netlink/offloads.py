"""Reads how interfaces are stacked on each other, and which offload features they have."""

from collections.abc import Collection, Mapping
from dataclasses import replace

from gale.core.machine.hooks import choose_hook, expected_mode
from gale.core.machine.interface_checks import (
    STACKED,
    Interfaces,
    LayeredInterface,
    interfaces_below,
    merging_below,
    refusal,
    warnings,
    why_floating_source_unsupported,
    why_l2_unsupported,
)
from gale.errors import ConfigError
from gale.linux.netlink import dumps
from gale.linux.netlink.cards import card_of
from gale.linux.netlink.ethtool import features

# linux/if_arp.h
_ETHER, _LOOPBACK = 1, 772


def read_interface_stack(name: str) -> Interfaces:
    """Return every interface of this network namespace. Features are only read for `name` and those below it."""
    interfaces = _interfaces(dumps.interfaces())
    if name not in interfaces:
        return interfaces
    stack = (interfaces[name], *interfaces_below(interfaces[name], interfaces))
    return {**interfaces, **{link.name: replace(link, features=features(link.name)) for link in stack}}


def check_interfaces(
    public: str, private: str = "", bridged: Collection[str] = (), sources: Collection[str] = (), hook: str = "xdp"
) -> tuple[str, ...]:
    """Return warnings about the public interface. There are none if it does not exist.

    `bridged` names the services in mode l2, and `sources` are the private addresses that move between load balancers.
    Raises ConfigError if XDP cannot parse packets on the public interface, or if the private interface cannot support
    those services or addresses.
    """
    interfaces = read_interface_stack(public)
    if private in interfaces:
        link = interfaces[private]
        if reason := why_l2_unsupported(link, bridged) or why_floating_source_unsupported(link, sources):
            raise ConfigError(reason)
    if public not in interfaces:
        return ()
    if reason := refusal(interfaces[public]):
        raise ConfigError(reason)
    card = next(card_of(link) for link in dumps.interfaces().values() if link.name == public)
    in_tc = expected_mode(choose_hook(hook, card), card)[0] == "tc"
    return warnings(interfaces[public], interfaces, in_tc)


def merging_offloads_below(name: str) -> dict[str, tuple[str, ...]]:
    """Return the interfaces below this one that merge received segments, each with the features that do so."""
    interfaces = read_interface_stack(name)
    return merging_below(interfaces[name], interfaces)


def _interfaces(links: Mapping[int, dumps.Interface]) -> dict[str, LayeredInterface]:
    """Describe the links by name, each with the interfaces below it and the VLANs on it."""
    below: dict[str, tuple[str, ...]] = {link.name: () for link in links.values()}
    vlans = dict(below)
    for link in links.values():
        if link.below in links and link.kind in STACKED:  # For a veth, that field has the peer instead.
            below[link.name] += (links[link.below].name,)
            if link.kind == "vlan":
                vlans[links[link.below].name] += (link.name,)
        if link.master in links:
            below[links[link.master].name] += (link.name,)
    return {
        link.name: LayeredInterface(
            name=link.name,
            ethernet=link.hardware_type in (_ETHER, _LOOPBACK),
            kind=link.kind,
            mtu=link.mtu,
            bond_mode=link.bond_mode,
            master=links[link.master].name if link.master in links else "",
            below=below[link.name],
            vlans=vlans[link.name],
        )
        for link in links.values()
    }
