"""Reads a machine's firewall rules, and finds the ports at which they may keep a client out.

The input is the text of `nft list ruleset`, because nft's JSON hides the matches of iptables, and so all of ufw. Each
rule is tried on the first packet of a connection from an unknown client. A match that is not understood may be true or
false, so it can make a port count as filtered, and never as open. A set of ports is an integer with a bit for each.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache, reduce
from operator import or_

from gale.core.config.ports import PORT_MAX

FilteredPorts = Mapping[str, int]
"""This maps a protocol and an IP version, such as "tcp4", to the ports at which not everybody is plainly admitted."""
ALL_PORTS = (2 << PORT_MAX) - 1
PORT_BYTES = (PORT_MAX + 1) // 8
UNREADABLE: FilteredPorts = dict.fromkeys(("tcp4", "tcp6", "udp4", "udp6"), ALL_PORTS)

_BASE_CHAIN = re.compile(r"type filter hook (input|prerouting|ingress) ")
_NO_EFFECT = re.compile(r'(comment|prefix) "[^"]*"|(?<!\S)(counter|log|level \w+)(?!\S)')
_VERDICT = re.compile(
    r'(?<!\S)(accept|return|(?:jump|goto) \S+|drop|reject|queue|vmap|(?:xt target |xt_)"?(?:REJECT|NFQUEUE)"?)(?!\S)'
)
_MATCH = re.compile(
    r"(?<!\. )(meta l4proto|ip protocol|ip6 nexthdr|meta nfproto|ct state|fib daddr type|meta pkttype|iif(?:name)?"
    r'|t(?:cp|h) dport|udp dport) (!= )?(\{[\w\s",-]*\}|[\w",-]+)(?!\S)'
)
# No client's first packet matches these. The last ones guard only addresses of Docker, Kubernetes and Tailscale.
_NEVER = (
    r"icmp(v6)? type|rt type 0|fib saddr .*oif missing|tcp flags != syn|addr (127\.[\d./]+|::1|224\.0\.0\.0/4) "
    r'|^(?=.*daddr [^!]).*iifname != "(docker0|br-[0-9a-f]{12})"|jump (KUBE-|ts-input)'
)
_NEVER_WITH = {
    "tcp": "udp [sd]port",
    "udp": "tcp ([sd]port|flags)",
    "4": "ip6 ([sd]addr|next)",
    "6": "ip ([sd]addr|prot)",
}


def port_bits(texts: Iterable[str]) -> int:
    """Return the set with these ports and ranges, such as "443" and "10000-10100"."""
    bounds = (text.split("-") for text in texts)
    return reduce(or_, ((2 << int(ends[-1])) - (1 << int(ends[0])) for ends in bounds), 0)


def filtered_ports(ruleset: str) -> FilteredPorts:
    """Return the ports at which any chain for incoming packets may drop a client. Forwarding chains do not count."""
    filtered = dict.fromkeys(UNREADABLE, 0)
    for family, name, table in re.findall(r"^table (inet|ip6?|netdev) (\S+) \{(.*?)^\}", ruleset, re.M | re.S):
        sets = dict(re.findall(r"^\t(?:set|map) (\S+) \{[^}]*?elements = (\{[^}]*\})", table, re.M))
        chains = {
            chain: [rule for line in re.findall(r"^\t\t(\S.*)", body, re.M) for rule in _simple_rules(line, sets)]
            for chain, body in re.findall(r"^\tchain (\S+) \{(.*?)^\t\}", table, re.M | re.S)
        }
        for kind in filtered if name != "kube-proxy" else ():
            if family != {"4": "ip6", "6": "ip"}[kind[3]]:
                filtered[kind] |= _dropped(chains, kind[:3], kind[3])
    return {kind: ports for kind, ports in filtered.items() if ports}


def from_translation(commands: str) -> str:
    """Turn the output of iptables-restore-translate into a ruleset. A rule that it could not translate may drop."""
    untranslated = r"^# -t (\S+) -A (\S+) .* -[jg] (?!ACCEPT|LOG ).*"
    commands = re.sub(untranslated, r"add rule ip \1 \2 unknown drop", commands, flags=re.M)
    chains: dict[str, str] = {}
    for table, chain, rule in re.findall(r"^add (?:chain|rule) \S+ (\S+) (\S+)(?: \{)? ?(.*)", commands, re.M):
        text = re.sub(r"\b(jump|goto) (?!KUBE-|ts-input)", rf"\1 {table}/", rule)
        chains[f"{table}/{chain}"] = chains.get(f"{table}/{chain}", "") + f"\t\t{text}\n"
    body = "".join(f"\tchain {name} {{\n{rules}\t}}\n" for name, rules in chains.items())
    return f"table {'ip6' if 'add table ip6' in commands else 'ip'} legacy {{\n{body}}}\n"


def _simple_rules(line: str, sets: Mapping[str, str]) -> Iterator[str]:
    """Yield a rule with its named sets of ports written out, or one rule for each element of its verdict map."""
    line = re.sub(r"(dport(?: !=)?|vmap) @(\S+)", lambda use: f"{use[1]} {sets.get(use[2], '@')}", line)
    line = " ".join(_NO_EFFECT.sub("", line).split())
    if vmap := re.fullmatch(r"(.*) vmap \{ (.*) \}", line):
        yield from (f"{vmap[1]} {element.replace(' : ', ' ')}" for element in vmap[2].split(", "))
    else:
        yield line


def _dropped(chains: Mapping[str, list[str]], protocol: str, version: str) -> int:
    """Return the ports at which the base chains of one table may drop a client."""
    never = re.compile("|".join((_NEVER, _NEVER_WITH[protocol], _NEVER_WITH[version])))

    @cache
    def walk(chain: str) -> tuple[int, int]:
        """Return the ports at which a chain may drop a client, and those at which it may return without a verdict."""
        dropped, returned, undecided = 0, 0, ALL_PORTS
        for rule in chains.get(chain, ["drop"]):
            if (verdict := _VERDICT.search(rule)) and not never.search(rule, endpos=verdict.end()):
                ports, is_certain = _matched(rule[: verdict.start()], protocol, version)
                ports &= undecided
                undecided &= ~ports if is_certain else ALL_PORTS
                action, _, target = verdict[1].partition(" ")
                outcomes = {"accept": (0, 0), "return": (0, ALL_PORTS)}
                drops, returns = walk(target) if action in ("jump", "goto") else outcomes.get(action, (ALL_PORTS, 0))
                dropped |= ports & drops
                if action == "jump":
                    undecided |= ports & returns
                else:
                    returned |= ports & returns
        return dropped, returned | undecided

    filtered = 0
    for chain, rules in chains.items():
        for declaration in filter(_BASE_CHAIN.match, rules):
            dropped, returned = walk(chain)
            filtered |= dropped | (returned if "policy drop" in declaration else 0)
    return filtered


def _matched(matches: str, protocol: str, version: str) -> tuple[int, bool]:
    """Return the ports at which a rule may match, and whether it matches every client there."""
    facts = {protocol, {"tcp": "6", "udp": "17"}[protocol], f"ipv{version}", "new", "local", "host", "unicast"}
    ports, is_certain = ALL_PORTS, not _MATCH.sub("", matches).strip()
    for key, negated, text in _MATCH.findall(matches):
        values = re.findall(r"[\w-]+", text)
        if key.endswith("dport") and all(re.fullmatch(r"\d+(-\d+)?", value) for value in values):
            ports &= ~port_bits(values) if negated else port_bits(values)
        elif key.endswith("dport") or (key.startswith("iif") and values != ["lo"]):
            is_certain = False
        elif facts.isdisjoint(values) != bool(negated):
            return 0, True
    return ports, is_certain
