"""Draws the chart of benches/deployed for one size of values, as SVG on standard output.

python3 benches/reports/charts.py HARNESS RESULTS VALUE_BYTES
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

from results import Result, grouped, is_most, read


def total_latency_us(result: Result) -> float:
    return float(sum(kind["latency"]["mean_us"] * kind["latency"]["count"] for kind in result["runs"][0]["classes"]))


def points(store: list[Result]) -> list[Result]:
    """For each rate that was valid in most rounds, the round whose latency is the median."""
    rates = grouped((result for result in store if result["runs"][0]["valid"]), "rate").values()
    return [sorted(rounds, key=total_latency_us)[len(rounds) // 2] for rounds in rates if is_most(rounds, store)]


def main(harness: str, path: str, value_bytes: str) -> int:
    stores = grouped((result for result in read(Path(path)) if result["bytes"] == int(value_bytes)), "name")
    with tempfile.TemporaryDirectory() as directory:
        files = []
        for (name,), store in stores.items():
            if len(curve := points(store)) > 1:
                files.append(Path(directory, f"{name}.json"))
                files[-1].write_text(json.dumps({**curve[0], "runs": [point["runs"][0] for point in curve]}))
        if not files:
            sys.exit(f"no store has two valid rates with values of {value_bytes} bytes: measure on an idle machine")
        title = f"Three nodes, 90 % reads, values of {int(value_bytes):,} bytes"
        return subprocess.call([harness, "curves", "--title", title, *map(str, files)])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
