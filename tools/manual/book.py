#!/usr/bin/env python3
"""Builds the manual as a book with search, in target/book/html. It needs mdbook 0.5 on the PATH.

The pages and the files that they link to are copied with their paths, so every link works as it does in the repository.
The table of contents is the table under "Guides and reference" in docs/README.md.

The pages of options exist only in the book. They are made from the --help of $GENERATION_BIN, or else of the debug
build, and of the two tools beside it. A code span such as `generation backup --help` becomes a link to them.
"""

import argparse
import re
import shutil
import subprocess
import sys
from pathlib import Path

import options
from programs import ROOT, TARGET, find

README = ROOT / "README.md"
INDEX = ROOT / "docs/README.md"
REFERENCE = ROOT / "docs/reference"
# The programs that get a page of options, and the link from that page to the program's guide.
GUIDES = {
    "generation": "../cli.md",
    "generation-bench": "../../tools/bench/README.md",
    "generation-cluster-load": "../../tools/cluster/README.md",
}


def linked(page: Path, text: str) -> list[Path]:
    """Returns the files that a part of a page links to, in order and once each."""
    links = re.findall(r"\]\(([^)#: ]+)[)#]", re.sub(r"(?ms)^```.*?^```|`[^`\n]*`", "", text))
    return list(dict.fromkeys((page.parent / link).resolve() for link in links))


def sources() -> list[Path]:
    """Returns the README, the pages under docs, and every file that links lead to from them."""
    files = [README, *sorted(ROOT.glob("docs/**/*.md"))]
    for page in files:
        for target in linked(page, page.read_text()) if page.suffix == ".md" else []:
            if not (target.exists() and target.is_relative_to(ROOT)):
                sys.exit(f"{page} links to {target}, which is not in the repository")
            if target.is_file() and target not in files:
                files.append(target)
    return files


def without_directories(page: Path) -> str:
    """Returns a page with only the text of its links to directories, which a book cannot show."""
    link = re.compile(r"\[([^\[\]]+)\]\(([\w./-]+)\)")
    return link.sub(lambda found: found[1] if (page.parent / found[2]).is_dir() else found[0], page.read_text())


def with_links_to_options(page: Path, text: str) -> str:
    """Turns each code span with a command and --help into a link to that command's options."""

    def link(found: re.Match[str]) -> str:
        program, subcommands = found.groups()
        if program not in GUIDES:
            return found[0]
        anchor = f"#{program}{subcommands.replace(' ', '-')}" if subcommands else ""
        return f"[{found[0]}]({REFERENCE.relative_to(page.parent, walk_up=True)}/{program}.md{anchor})"

    # The first two alternatives skip code blocks and the texts of links.
    return re.sub(r"(?ms)^```.*?^```|\[[^\[\]]*\]\(|`([a-z-]+)((?: [a-z][a-z-]*)*) --help`", link, text)


def summary(pages: dict[Path, str]) -> str:
    """Returns the SUMMARY.md that lists each page once, given the pages' texts."""
    lines, unlisted = ["[Generation](README.md)", "[The manual](docs/README.md)"], set(pages) - {README, INDEX}

    def add(page: Path, indent: str = "") -> None:
        if page not in unlisted:
            return
        unlisted.remove(page)
        text = pages[page]
        title = next(iter(re.findall(r"(?m)^# (.*)", text)), page.stem)
        lines.append(f"{indent}- [{title}]({page.relative_to(ROOT)})")
        # A page is the index of the directory that has its name.
        for child in linked(page, text):
            if child.parent == page.with_suffix(""):
                add(child, indent + "  ")

    rows = pages[INDEX].split("## Guides and reference\n\n")[1].split("\n\n")[0].splitlines()[2:]
    parts = {row.split("|")[1].strip(): linked(INDEX, row) for row in rows}
    design = [page for page in [*linked(INDEX, pages[INDEX]), *pages] if page.parent.name == "design"]
    parts |= {"design": design, "appendix": list(pages)}
    for title, members in parts.items():
        lines.append(f"\n# {title[0].upper()}{title[1:]}\n")
        for page in members:
            add(page)
    return "\n".join(lines) + "\n"


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    if not shutil.which("mdbook"):
        sys.exit("mdbook is not on the PATH: install it from conda-forge, or with `cargo install mdbook`")
    files = sources()
    pages = {file: with_links_to_options(file, without_directories(file)) for file in files if file.suffix == ".md"}
    pages |= {REFERENCE / f"{name}.md": options.page(find(name), guide) for name, guide in GUIDES.items()}

    book = TARGET / "book"
    shutil.rmtree(book, ignore_errors=True)
    for file in {*files, *pages}:
        copy = book / "src" / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(pages[file].encode() if file in pages else file.read_bytes())
    (book / "src/SUMMARY.md").write_text(summary(pages))
    shutil.copy(Path(__file__).with_name("book.toml"), book)
    sys.exit(subprocess.call(["mdbook", "build", book]))


if __name__ == "__main__":
    main()
