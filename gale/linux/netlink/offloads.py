"""Reads how interfaces are stacked, and switches off receive offloads (GRO) where they break XDP.

Generic XDP on a VLAN, macvlan, bridge or bond interface sees packets after the card below has merged segments. Merged
packets exceed the MTU and cannot be forwarded. gale switches the feature on again when it is removed.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any, Protocol

import structlog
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

log = structlog.get_logger()

# linux/if_arp.h
_ETHER, _LOOPBACK = 1, 772
_MERGING = "merging"
"""The note (pins.py) of features that gale has switched off: INTERFACE=FEATURE,FEATURE, separated by spaces."""


class LastingNotes(Protocol):
    """Short texts that outlive this process."""

    def note(self, what: str, text: str, /) -> None: ...
    def noted(self, what: str, /) -> str | None: ...
    def forget(self, what: str, /) -> None: ...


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


def stop_merging(public: str, pins: LastingNotes) -> None:
    """Switch off the merging of segments on the cards below this interface, and log what was changed."""
    interfaces = read_interface_stack(public)
    for name, merging in merging_below(interfaces[public], interfaces).items():
        _switch(name, merging, on=False)
        left = sorted(features(name) & set(merging))
        if done := [each for each in merging if each not in left]:
            pins.note(_MERGING, _noted({**_of_note(pins), name: (*_of_note(pins).get(name, ()), *done)}))
            log.info("offloads that merge segments switched off below the public interface", interface=name, off=done)
        if left:
            log.warning(
                "merged segments are larger than the MTU of the public interface, which drops them: switch merging off",
                interface=name,
                public_interface=public,
                command=f"ethtool -K {name} {' '.join(f'{each} off' for each in left)}",
            )


def merge_again(pins: LastingNotes) -> None:
    """Switch on again what `stop_merging` has switched off."""
    for name, merging in _of_note(pins).items():
        _switch(name, merging, on=True)
    pins.forget(_MERGING)


def _of_note(pins: LastingNotes) -> dict[str, tuple[str, ...]]:
    entries = (entry.partition("=") for entry in (pins.noted(_MERGING) or "").split())
    return {name: tuple(names.split(",")) for name, _, names in entries}


def _noted(merging: dict[str, tuple[str, ...]]) -> str:
    return " ".join(f"{name}={','.join(dict.fromkeys(names))}" for name, names in merging.items())


def _switch(name: str, which: Collection[str], *, on: bool) -> None:
    with suppress(EthtoolError, OSError):  # some drivers refuse
        card = IoctlEthtool(name)
        try:
            present = card.get_features()
            for feature in which:
                present[feature] = on
            card.set_features(present)
        finally:
            card.close()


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
