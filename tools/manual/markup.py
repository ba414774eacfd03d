"""Markdown for the generated pages."""

import re
from collections.abc import Iterable, Sequence


def prose(text: str) -> str:
    """Joins the lines of plain text, and escapes what would be markup outside its code spans."""
    parts = " ".join(text.split()).split("`")
    parts[::2] = [re.sub(r"[\\<*]", r"\\\g<0>", part) for part in parts[::2]]
    return "`".join(parts)


def table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in (headings, *rows)]
    return "\n".join([lines[0], "|---" * len(headings) + "|", *lines[1:]])
