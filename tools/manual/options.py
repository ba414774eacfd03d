"""The reference of a program's commands and options, from the --help that clap prints.

Each option is described once. A group of commands lists those that all its commands take, and a command that shares
an option with an earlier one links to it.
"""

import re
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from markup import prose, table

# An option or a positional argument, up to its description. Descriptions are indented further.
ENTRY = re.compile(r"(?m)^ {2,6}((?:--?\w|[<\[][A-Z]).*?)(?: {2,}|$)")
UNIVERSAL = {"-h, --help", "-V, --version"}
# A description of up to this many words is repeated, because a link would be no shorter.
MAX_REPEATED_WORDS = 6


class Option(NamedTuple):
    """An option or a positional argument."""

    syntax: str
    meaning: str


@dataclass
class Command:
    """The help of a program or of one of its commands."""

    words: list[str]
    about: str
    usage: str
    options: dict[str, list[Option]]
    """The options under each heading of the help."""
    notes: list[str]
    """The sections that follow the options, such as examples."""
    subcommands: list[Command]

    @property
    def name(self) -> str:
        return " ".join(self.words)

    def link(self, text: str) -> str:
        return f"[{text}](#{'-'.join(self.words)})"

    def common_options(self) -> list[Option]:
        """Returns the options that all commands of a group take, or those of a command that is no group."""
        if not self.subcommands:
            return [option for options in self.options.values() for option in options]
        first, *others = (command.common_options() for command in self.subcommands)
        return [option for option in first if all(option in other for other in others)]


def read(program: Path, path: list[str]) -> Command:
    """Parses the help of a command and of its subcommands."""
    # The help shows the values of variables, and is wrapped to the terminal.
    text = subprocess.check_output(
        [program, *path, "--help"], env={"COLUMNS": "120"}, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
    )
    about, rest = re.sub(r"(?m) +$", "", text).split("Usage: ", 1)
    usage, *sections = re.split(r"\n\n(?=\S)", rest.strip())
    command = Command([program.name, *path], about.strip(), re.sub(r"\n +", "\n", usage), {}, [], [])
    for section in sections:
        heading, _, body = section.partition("\n")
        if heading == "Commands:":
            names = re.findall(r"(?m)^  (\S+)", body)
            command.subcommands = [read(program, [*path, name]) for name in names if name != "help"]
        elif ENTRY.match(body):
            parts = ENTRY.split(body)
            entries = zip(parts[1::2], parts[2::2], strict=True)
            options = [Option(syntax, meaning(words)) for syntax, words in entries if syntax not in UNIVERSAL]
            command.options[heading.rstrip(":").lower()] = options
        else:
            command.notes.append(section)
    return command


def meaning(description: str) -> str:
    """Puts a description into one cell, with a line for each paragraph and each possible value."""
    cell = "<br>".join(map(prose, re.split(r"\n\n|\n +(?=- )", description.strip())))
    # Clap gives the default a paragraph of its own only in some commands, which would make one option look like two.
    return cell if "<br>- " in cell else cell.replace("<br>[default: ", " [default: ")


def describe_options(
    command: Command, heading: str, options: Iterable[Option], described: dict[Option, Command]
) -> Iterator[str]:
    """Yields a table of the options that are not in `described` yet, and adds them. The others become links."""
    rows: list[list[str]] = []
    links: dict[str, list[str]] = {}
    for option in options:
        first = described.setdefault(option, command)
        if first is command or len(option.meaning.split()) <= MAX_REPEATED_WORDS:
            rows.append([f"`{option.syntax}`", option.meaning])
        else:
            links.setdefault(first.link(first.name), []).append(f"`{option.syntax.split(' <')[0]}`")
    rows += [[", ".join(names), f"See {link}"] for link, names in links.items()]
    if rows:
        yield table([heading, "meaning"], rows)


def describe(command: Command, inherited: set[Option], described: dict[Option, Command]) -> Iterator[str]:
    """Yields the paragraphs of a command and its subcommands, without the options that its groups have listed."""
    if len(command.words) > 1:
        yield f"{'#' * min(len(command.words), 3)} {command.name}"
    yield from map(prose, command.about.split("\n\n"))
    if command.usage not in (f"{command.name} [OPTIONS]", f"{command.name} [OPTIONS] <COMMAND>"):
        yield f"```text\n{command.usage}\n```"

    if command.subcommands:
        yield "Commands: " + ", ".join(other.link(other.words[-1]) for other in command.subcommands)
        # The options of an only command stay under that command.
        shared = command.common_options() if len(command.subcommands) > 1 else []
        common = [option for option in shared if option not in inherited]
        yield from describe_options(command, "options of all these commands", common, described)
        inherited = inherited | set(common)
    for heading, options in command.options.items():
        # An argument without a description is only shown in the usage.
        own = [option for option in options if option not in inherited and (option.meaning or heading != "arguments")]
        yield from describe_options(command, heading, own, described)
    for note in command.notes:
        yield f"```text\n{note}\n```" if "\n " in note else prose(note)
    for subcommand in command.subcommands:
        yield from describe(subcommand, inherited, described)


def page(program: Path, guide: str) -> str:
    root = read(program, [])
    introduction = f"This page has the `--help` of every command. [The guide]({guide}) shows them in use."
    if root.subcommands:
        introduction += " Options that all commands of a group take are listed once, under that group."
    return "\n\n".join([f"# Options of {program.name}", introduction, *describe(root, set(), {})])
