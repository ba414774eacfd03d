"""The results that benches/lib/rounds.sh collects, and their statistics over the rounds."""

import json
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import median
from typing import Any

# One run: what its client reported, with the fields `name` and `round` and those that its script added.
Result = dict[str, Any]
# One figure, by round.
Figure = dict[int, float]


def read(path: Path) -> list[Result]:
    return [json.loads(line) for line in path.read_text().splitlines()]


def grouped(results: Iterable[Result], *fields: str) -> dict[Any, list[Result]]:
    """Groups by the tuple of these fields, in the order of first appearance."""
    groups: dict[Any, list[Result]] = {}
    for result in results:
        groups.setdefault(tuple(result[field] for field in fields), []).append(result)
    return groups


def figure(results: Iterable[Result], value: Callable[[Result], float]) -> Figure:
    return {result["round"]: value(result) for result in results}


def is_most(part: list[Result], results: list[Result]) -> bool:
    """Whether `part` has a result for more than half of the rounds of `results`."""
    return 2 * len(grouped(part, "round")) > len(grouped(results, "round"))


def spread(values: Figure, form: str = ",.0f") -> str:
    """The median, with the range of the rounds if there are several."""
    rounds = values.values()
    return f"{median(rounds):{form}}" + (f" ({min(rounds):{form}} to {max(rounds):{form}})" if len(rounds) > 1 else "")


def ratio(dividend: Figure, divisor: Figure) -> str:
    """The quotient of the medians, with the range of the rounds' quotients. It is bold if those are all below 1.

    Only the rounds that both figures have count. It is empty unless those are most of their rounds.
    """
    common = dividend.keys() & divisor.keys()
    if 2 * len(common) <= len(dividend.keys() | divisor.keys()):
        return ""
    quotients = [dividend[number] / divisor[number] for number in common]
    text = f"{median(dividend[number] for number in common) / median(divisor[number] for number in common):.2f}"
    low, high = min(quotients), max(quotients)
    return (f"**{text}**" if high < 1 else text) + f" ({low:.2f} to {high:.2f})" + (" ~" if low <= 1 <= high else "")
