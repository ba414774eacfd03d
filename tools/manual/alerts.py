"""The reference of the alert rules."""

import re
import sys

from markup import prose, table

INTRODUCTION = """# Alerts

Each name links to what to do, as does the alert's annotation `runbook`. The Debian package has those pages under
`/usr/share/doc/generation`. [`alerts.yml`](../../tools/monitoring/alerts.yml) has the conditions, and
[Monitoring](../monitoring.md#metrics) says how to load it.

"""


def row(rule: str) -> list[str]:
    """Describes a rule, given its text from its name on."""
    name = rule.split()[0]

    def field(key: str, value: str) -> str:
        found = re.search(rf"\b{key}: {value}", rule)
        return found[1] if found else sys.exit(f"alerts.yml: {name} needs `{key}` in the form of the other rules")

    summary = re.sub(r"\{\{ \$labels\.(\w+) \}\}", r"*\1*", prose(field("summary", '"(.*)"')))
    runbook = field("runbook", '"docs/(.*)"')
    return [f"[{name}](../{runbook})", field("severity", r"(\w+)"), field("for", r"(\w+)"), summary]


def page(rules: str) -> str:
    rows = sorted(map(row, rules.split("- alert: ")[1:]))
    return INTRODUCTION + table(["alert", "severity", "after", "summary"], rows)
