"""Takes commands from the manual."""

import re

from commands import REPOSITORY, Failure


def find(page: str, pattern: str) -> re.Match[str]:
    """The first match in a page of `docs`."""
    found = re.search(pattern, (REPOSITORY / "docs" / page).read_text(), re.DOTALL)
    if not found:
        raise Failure(f"docs/{page} has nothing that matches {pattern}")
    return found


def block(after: str, page: str = "deployment.md", language: str = "sh") -> str:
    """The first block of code after some text."""
    return find(page, rf"{re.escape(after)}.*?```{language}[^\n]*\n(.*?)```")[1]


def span(after: str) -> str:
    """The span of code that follows some text."""
    return find("deployment.md", rf"{re.escape(after)}\s+`([^`]*)`")[1]


def additions(row: str) -> tuple[str, str]:
    """The options that a row of the table of installations adds to the first command and to the last."""
    found = find("deployment.md", rf"\n\| [^|]*{re.escape(row)}[^|]* \| `([^`]*)` \| `([^`]*)` \|")
    return found[1], found[2]


def tutorial(*headings: str) -> str:
    """The commands under headings of the tutorial, with the outcomes that their comments give as checks."""
    sections = [find("tutorial.md", rf"\n## {heading}\n(.*?)\n## ")[1] for heading in headings]
    script = "".join(re.findall(r"```sh\n(.*?)```", "".join(sections), re.DOTALL))
    script = re.sub(r"(?m)^(.*?) +# prints (.*)$", r'printed=$(\1); [ "$printed" = "\2" ]', script)
    return re.sub(r"(?m)^(.*?) +# exits with (\d+)$", r'code=0; \1 || code=$?; [ "$code" = \2 ]', script)
