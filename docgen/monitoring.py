"""Describes the metrics from their declarations, and the alerts from the file of rules."""

import re
from collections.abc import Iterator
from functools import partial
from types import ModuleType

import yaml

from docgen.markdown import ROOT, Sections, escaped, manual_link, table, wrapped
from gale.web import kubernetes_site, metrics, node_metrics
from gale.web.exposition import Family

RULES = ROOT / "monitoring" / "gale-alerts.yml"


def metric_table(module: ModuleType) -> Iterator[str]:
    """Describe each Family that a module declares or imports."""
    rows = []
    for family in vars(module).values():
        if isinstance(family, Family):
            labels = ", ".join(f"`{label}`" for label in family.labels)
            rows.append((f"`{family.name}`", labels, escaped(family.help)))
    yield table(("metric", "labels", "meaning"), sorted(rows))


def _plain(template: str) -> str:
    """Replace the variables of an annotation with placeholders such as INSTANCE."""
    text = re.sub(r"\{\{ \$(?:labels\.)?(\w+)[^}]*\}\}", lambda match: match[1].upper(), template)
    return escaped(text)


def alerts(severity: str) -> Iterator[str]:
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    for rule in group["rules"]:
        if rule["labels"]["severity"] == severity:
            texts = rule["annotations"]
            when = f"after {rule['for']}" if "for" in rule else "at once"
            yield f"### {rule['alert']}"
            yield wrapped(f"**{_plain(texts['summary'])}.** {_plain(texts['description'])}")
            yield f"See {manual_link(texts['runbook'])}. It fires {when}:"
            yield f"```promql\n{rule['expr'].strip()}\n```"


SECTIONS: Sections = {
    "metrics of gale-lb": partial(metric_table, metrics),
    "metrics of gale-node": partial(metric_table, node_metrics),
    "metrics of gale-kubernetes": partial(metric_table, kubernetes_site),
    **{f"{severity} alerts": partial(alerts, severity) for severity in ("critical", "warning", "info")},
}
