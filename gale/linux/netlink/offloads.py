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
    """Return every interface of this network namespace. Features are only read for `name` and those below it."""
    interfaces = ask(lambda ipr: _interfaces(list(ipr.get_links())))
    if name not in interfaces:
        return interfaces
    stack = (interfaces[name], *interfaces_below(interfaces[name], interfaces))
    return {**interfaces, **{link.name: replace(link, features=features(link.name)) for link in stack}}


def check_interfaces(
    public: str, private: str = "", bridged: Collection[str] = (), sources: Collection[str] = ()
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
    return warnings(interfaces[public], interfaces)


def features(name: str) -> frozenset[str]:
    """Return the offload features that are on. The set is empty if the driver does not report them."""
    with suppress(EthtoolError, OSError):
        nic = IoctlEthtool(name)
        try:
            return frozenset(feature for feature, on, *_ in nic.get_features() if on)
        finally:
            nic.close()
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
    """Describe pyroute2's links by name, each with the interfaces below it and the VLANs on it."""
    names = {link["index"]: str(link.get_attr("IFLA_IFNAME")) for link in links}
    below: dict[str, tuple[str, ...]] = dict.fromkeys(names.values(), ())
    vlans = dict(below)
    for link in links:
        name = names[link["index"]]
        parent = names.get(link.get_attr("IFLA_LINK"))
        master = names.get(link.get_attr("IFLA_MASTER"))
        is_parent_local = link.get_attr("IFLA_LINK_NETNSID") is None
        if is_parent_local and parent and _kind(link) in STACKED:  # For a veth, IFLA_LINK is the peer instead.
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
