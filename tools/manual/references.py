#!/usr/bin/env python3
"""Writes docs/reference from a node's COMMAND DOCS and the alert rules.

The server is $GENERATION_BIN, or else the debug build. Nothing is built here.
"""

import argparse
import difflib
import os
import sys
from pathlib import Path

import alerts
import commands
from programs import ROOT, find

NOTICE = "<!-- Written by tools/manual/references.py. Change the source, and run that again. -->\n\n"


def pages(server: Path) -> dict[str, str]:
    """Returns the text of each page, by its name."""
    # The launcher reads the variable when it is imported.
    os.environ["GENERATION_BIN"] = str(server)
    sys.path.append(str(ROOT / "tests/lib"))
    from nodes import DevCluster

    cluster = DevCluster("--durability", "memory")
    try:
        redis = commands.page(cluster.port(1), cluster.token)
    finally:
        cluster.stop()
    return {
        "alerts": alerts.page((ROOT / "tools/monitoring/alerts.yml").read_text()),
        "redis-commands": redis,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a page is out of date")
    is_check = parser.parse_args().check

    differences: list[str] = []
    for name, text in pages(find("generation")).items():
        path, text = ROOT / f"docs/reference/{name}.md", f"{NOTICE}{text}\n"
        if is_check:
            stored = path.read_text() if path.exists() else ""
            differences += difflib.unified_diff(stored.splitlines(True), text.splitlines(True), str(path), "source")
        else:
            path.write_text(text)
    if differences:
        sys.exit("".join(differences) + "docs/reference is out of date: run tools/manual/references.py")


if __name__ == "__main__":
    main()
