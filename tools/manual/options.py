"""The reference of a program's commands and options, from the --help that clap prints."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

from markup import prose, table

# An option or a positional argument, up to its description. Descriptions are indented further.
ENTRY = re.compile(r"(?m)^ {2,6}((?:--?\w|[<\[][A-Z]).*?)(?: {2,}|$)")
UNIVERSAL = {"-h, --help", "-V, --version"}


def describe(program: Path, path: list[str], inherited: set[tuple[str, str]]) -> Iterator[str]:
    """Yields the paragraphs of a command and its subcommands, without the options that its parents have listed."""
    # The help shows the values of variables, and is wrapped to the terminal.
    text = subprocess.check_output(
        [program, *path, "--help"], env={"COLUMNS": "120"}, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    )
    about, rest = re.sub(r"(?m) +$", "", text).split("Usage: ", 1)
    usage, *sections = re.split(r"\n\n(?=\S)", rest.strip())
    if path:
        yield f"{'#' * min(len(path) + 1, 3)} {program.name} {' '.join(path)}"
    yield from map(prose, about.strip().split("\n\n"))
    yield "```text\n" + re.sub(r"\n +", "\n", usage) + "\n```"

    subcommands, listed = [], set(inherited)
    for section in sections:
        heading, _, body = section.partition("\n")
        if heading == "Commands:":
            subcommands = [name for name in re.findall(r"(?m)^  (\S+)", body) if name != "help"]
            anchor = "-".join([program.name, *path])
            yield "Commands: " + ", ".join(f"[{name}](#{anchor}-{name})" for name in subcommands)
        elif ENTRY.match(body):
            parts = ENTRY.split(body)
            entries = zip(parts[1::2], parts[2::2], strict=True)
            rows = [(f"`{name}`", meaning(words)) for name, words in entries if name not in UNIVERSAL]
            if own := [row for row in rows if row not in inherited]:
                yield table([heading.rstrip(":").lower(), "meaning"], own)
            # Only the program's own options apply to all its commands.
            listed.update([] if path else rows)
        else:
            yield f"```text\n{section}\n```" if "\n " in section else prose(section)
    for name in subcommands:
        yield from describe(program, [*path, name], listed)


def meaning(description: str) -> str:
    """Puts a description into one cell, with a line for each paragraph and each possible value."""
    return "<br>".join(map(prose, re.split(r"\n\n|\n +(?=- )", description.strip())))


def page(program: Path, guide: str) -> str:
    introduction = f"This page has the `--help` of every command. [The guide]({guide}) shows them in use."
    return "\n\n".join([f"# Options of {program.name}", introduction, *describe(program, [], set())])
