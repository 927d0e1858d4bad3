"""Reads how interfaces are stacked on each other, and reads and sets their offload features, as ethtool does."""

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from pyroute2.ethtool.ioctl import EthtoolError, IoctlEthtool

from gale.core.interface_checks import (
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
from gale.linux.netlink.pyroute import ask

# linux/if_arp.h
_ETHER, _LOOPBACK = 1, 772


def read_interface_stack(name: str) -> Interfaces:
    """Every interface of this network namespace. Only `name` and the interfaces below it come with their features."""
    interfaces = ask(lambda ipr: _interfaces(list(ipr.get_links())))
    if name not in interfaces:
        return interfaces
    stack = (interfaces[name], *interfaces_below(interfaces[name], interfaces))
    return {**interfaces, **{each.name: replace(each, features=features(each.name)) for each in stack}}


def check_interfaces(
    public: str, private: str = "", bridged: Collection[str] = (), sources: Collection[str] = ()
) -> tuple[str, ...]:
    """Warnings about the public interface; none if it does not exist.

    `bridged`: services of mode l2. `sources`: private addresses that move between load balancers. Raises ConfigError if
    XDP cannot read packets on the public interface, or if the private one does not fit those two.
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
    return warnings(interfaces[public], interfaces)


def features(name: str) -> frozenset[str]:
    """The offload features that are on; none where the driver does not tell."""
    with suppress(EthtoolError, OSError):
        card = IoctlEthtool(name)
        try:
            return frozenset(feature for feature, on, *_ in card.get_features() if on)
        finally:
            card.close()
    return frozenset()


def merging_offloads_below(name: str) -> dict[str, tuple[str, ...]]:
    """Return the interfaces below this one that merge received segments, each with the features that do so."""
    interfaces = read_interface_stack(name)
    return merging_below(interfaces[name], interfaces)


def set_feature(name: str, feature: str, *, enabled: bool) -> None:
    """Turn an offload feature on or off. Some drivers refuse, which is ignored."""
    with suppress(EthtoolError, OSError):
        nic = IoctlEthtool(name)
        try:
            present = nic.get_features()
            present[feature] = enabled
            nic.set_features(present)
        finally:
            nic.close()


def _interfaces(links: Iterable[Any]) -> dict[str, LayeredInterface]:
    names = {link["index"]: str(link.get_attr("IFLA_IFNAME")) for link in links}
    below: dict[str, tuple[str, ...]] = dict.fromkeys(names.values(), ())
    vlans = dict(below)
    for link in links:
        name, here = names[link["index"]], link.get_attr("IFLA_LINK_NETNSID") is None
        parent, master = names.get(link.get_attr("IFLA_LINK")), names.get(link.get_attr("IFLA_MASTER"))
        if here and parent and _kind(link) in STACKED:  # of a veth it is the peer
            below[name] += (parent,)
            if _kind(link) == "vlan":
                vlans[parent] += (name,)
        if master:
            below[master] += (name,)
    return {
        name: LayeredInterface(
            name=name,
            ethernet=link["ifi_type"] in (_ETHER, _LOOPBACK),
            kind=_kind(link),
            master=names.get(link.get_attr("IFLA_MASTER"), ""),
            below=below[name],
            vlans=vlans[name],
        )
        for link in links
        for name in [names[link["index"]]]
    }


def _kind(link: Any) -> str:
    info = link.get_attr("IFLA_LINKINFO")
    return str((info and info.get_attr("IFLA_INFO_KIND")) or "")
