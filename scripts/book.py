"""Builds the manual into target/book with mdBook, and fails on a dead link in the result.

mdBook sees one directory, but pages link to examples/, deploy/ and the source. So the book is built from a copy that
has the repository's layout, and every file that can be reached from the manual. No link has to be rewritten.
"""

import html
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "target/book-source"
BOOK = ROOT / "target/book"
SUMMARY = ROOT / "docs/SUMMARY.md"
CODE = re.compile(r"^ *```.*?^ *```|`[^`\n]*`", re.MULTILINE | re.DOTALL)
HEAD = '<!doctype html><meta charset="utf-8"><title>Metrolith</title>'


def linked(page: Path) -> Iterator[Path]:
    for link in re.findall(r"\]\(([^)]+)\)", CODE.sub("", page.read_text())):
        url = urlsplit(link)
        if url.path and not url.scheme:
            yield (page.parent / url.path).resolve()


def gather() -> list[Path]:
    """Copies all that can be reached from the summary, and returns the pages among it."""
    found = [SUMMARY]
    for path in found:
        copy = SOURCE / path.relative_to(ROOT)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.is_dir():
            reached = sorted(child for child in path.iterdir() if child.is_file())
            names = [html.escape(re.sub(r"\.md$", ".html", child.name)) for child in reached]
            copy.mkdir(exist_ok=True)
            (copy / "index.html").write_text(HEAD + "".join(f'<p><a href="{name}">{name}</a>' for name in names))
        else:
            shutil.copyfile(path, copy)
            reached = list(linked(path)) if path.suffix == ".md" else []
        found += [target for target in dict.fromkeys(reached) if target not in found and target.exists()]
    return [path for path in found if path.suffix == ".md"]


def summary(pages: list[Path]) -> str:
    """The manual's contents, followed by the other pages that it links to."""
    others = {target for page in pages for target in linked(page) if target == SUMMARY} | set(pages[1:])
    names = sorted(page.relative_to(ROOT) for page in others.difference(linked(SUMMARY)))
    listed = re.sub(r"\]\((?!\))", "](docs/", SUMMARY.read_text())
    return listed + "\n# From the repository\n\n" + "".join(f"- [{name}]({name})\n" for name in names)


def dead_links() -> Iterator[str]:
    pages = {page: page.read_text() for page in BOOK.resolve().rglob("*.html")}
    for page, text in pages.items():
        for link in re.findall(r'<(?:a|img)\b[^>]* (?:href|src)="([^"]+)"', text):
            url = urlsplit(html.unescape(link))
            if url.scheme:
                continue
            target = (page.parent / unquote(url.path)).resolve() if url.path else page
            if not target.exists() or (url.fragment and f'id="{unquote(url.fragment)}"' not in pages.get(target, "")):
                yield f"{page}: {link}"


def main() -> None:
    if not shutil.which("mdbook"):
        sys.exit("book: mdbook is missing: run make tools, or install mdBook 0.5")
    if SOURCE.exists():
        shutil.rmtree(SOURCE)
    (SOURCE / "SUMMARY.md").write_text(summary(gather()))
    if subprocess.run(["mdbook", "build", ROOT], check=False).returncode:
        sys.exit("book: mdbook failed")
    # mdBook puts a copy of the first page here, where its relative links would be wrong.
    (BOOK / "index.html").write_text(f'{HEAD}<meta http-equiv="refresh" content="0; url=docs/README.html">')
    if dead := list(dead_links()):
        sys.exit("book: dead links:\n" + "\n".join(dead))
    print(f"book: open {BOOK / 'index.html'}")


if __name__ == "__main__":
    main()
