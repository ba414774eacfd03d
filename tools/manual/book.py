#!/usr/bin/env python3
"""Builds the manual as a book with search, in target/book/html. It needs mdbook 0.5 on the PATH.

The pages and the files that they link to are copied with their paths, so every link works as it does in the repository.
The table of contents is the table under "Guides and reference" in docs/README.md.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
README = ROOT / "README.md"
INDEX = ROOT / "docs/README.md"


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


def summary(pages: list[Path]) -> str:
    """Returns the SUMMARY.md that lists each page once."""
    lines, unlisted = ["[Generation](README.md)", "[The manual](docs/README.md)"], set(pages) - {README, INDEX}

    def add(page: Path, indent: str = "") -> None:
        if page not in unlisted:
            return
        unlisted.remove(page)
        text = page.read_text()
        title = next(iter(re.findall(r"(?m)^# (.*)", text)), page.stem)
        lines.append(f"{indent}- [{title}]({page.relative_to(ROOT)})")
        # A page is the index of the directory that has its name.
        for child in linked(page, text):
            if child.parent == page.with_suffix(""):
                add(child, indent + "  ")

    rows = INDEX.read_text().split("## Guides and reference\n\n")[1].split("\n\n")[0].splitlines()[2:]
    parts = {row.split("|")[1].strip(): linked(INDEX, row) for row in rows}
    design = [page for page in linked(INDEX, INDEX.read_text()) + pages if page.parent.name == "design"]
    parts |= {"design": design, "appendix": pages}
    for title, members in parts.items():
        lines.append(f"\n# {title[0].upper()}{title[1:]}\n")
        for page in members:
            add(page)
    return "\n".join(lines) + "\n"


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    if not shutil.which("mdbook"):
        sys.exit("mdbook is not on the PATH: install it from conda-forge, or with `cargo install mdbook`")
    book = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "book"
    shutil.rmtree(book, ignore_errors=True)
    files = sources()
    for file in files:
        copy = book / "src" / file.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_bytes(without_directories(file).encode() if file.suffix == ".md" else file.read_bytes())
    (book / "src/SUMMARY.md").write_text(summary([file for file in files if file.suffix == ".md"]))
    shutil.copy(Path(__file__).with_name("book.toml"), book)
    sys.exit(subprocess.call(["mdbook", "build", book]))


if __name__ == "__main__":
    main()
