#!/usr/bin/env python3
"""Writes docs/reference from the programs' --help, a node's COMMAND DOCS, and the alert rules.

The programs are $GENERATION_BIN, or the debug build, and the two tools beside it. Nothing is built here.
"""

import argparse
import difflib
import os
import sys
from pathlib import Path

import alerts
import commands
import options

ROOT = Path(__file__).resolve().parents[2]
TOOLS = {"generation-bench": "../../tools/bench/README.md", "generation-cluster-load": "../../tools/cluster/README.md"}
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
        "generation": options.page(server, "../cli.md"),
        **{name: options.page(server.with_name(name), guide) for name, guide in TOOLS.items()},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a page is out of date")
    is_check = parser.parse_args().check
    built = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug/generation"
    server = Path(os.environ.get("GENERATION_BIN", built)).resolve()
    for program in (server, *map(server.with_name, TOOLS)):
        if not program.is_file():
            sys.exit(
                f"{program} is missing: run `tests/cargo/build generation {' '.join(TOOLS)}`, or set GENERATION_BIN"
            )

    differences: list[str] = []
    for name, text in pages(server).items():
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
