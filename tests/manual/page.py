"""Reads a page of the manual into the files to save and the commands to run. README.md has the notation."""

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

FENCE = re.compile(r"^ *(`{3,})(\w*)\n(.*?)^ *\1$", re.MULTILINE | re.DOTALL)
EXAMPLE = re.compile(r"\[`?([^]`]+)`?\]\(((?:\.\./)+examples/[^)]+)\)")
MARK = re.compile(r"<!-- test: (retry|fails|skip \S.*?) -->")


class Failure(Exception):
    """The page does not work as printed."""


@dataclass
class Block:
    line: int
    language: str
    text: str
    prose: str  # since the previous block


@dataclass
class File:
    name: str
    source: Path


@dataclass
class Commands:
    place: str
    text: str
    mark: str = ""
    expected: list[str] = field(default_factory=list)


@dataclass
class Skipped:
    place: str
    reason: str


Step = File | Commands | Skipped


def blocks(text: str) -> Iterator[Block]:
    end = 0
    for found in FENCE.finditer(text):
        line = text.count("\n", 0, found.start()) + 1
        yield Block(line, found[2], textwrap.dedent(found[3]), text[end : found.start()])
        end = found.end()


def steps(page: Path) -> list[Step]:
    found: list[Step] = []
    previous = ""
    for block in blocks(page.read_text()):
        place = f"{page.name}:{block.line}"
        lead = block.prose.strip().rpartition("\n")[2].strip()
        mark = MARK.fullmatch(lead) if block.language == "sh" else None
        if block.prose.count("<!-- test") != bool(mark):
            raise Failure(f"{place}: a mark is `retry`, `fails` or `skip REASON`, alone on the line before an sh block")
        links = EXAMPLE.findall(lead)
        if links:
            name, target = links[-1]
            source = (page.parent / target).resolve()
            if not source.is_file() or source.read_text() != block.text:
                raise Failure(f"{place}: the block differs from {target}")
            if Path(name).is_absolute() or ".." in Path(name).parts:
                raise Failure(f"{place}: {name} lies outside the reader's directory")
            found.append(File(name, source))
        elif mark and mark[1].startswith("skip "):
            found.append(Skipped(place, mark[1].removeprefix("skip ")))
        elif block.language == "sh":
            found.append(Commands(place, block.text, mark[1] if mark else ""))
        elif block.language in ("", "bash", "shell", "console"):
            raise Failure(f"{place}: name the block's language: sh for commands, text for their output")
        elif block.language == "text" and previous != "sh":
            found.append(Skipped(place, "this text follows no command"))
        elif block.language == "text" and isinstance(found[-1], Commands):
            found[-1].expected = [line for line in block.text.splitlines() if line.strip() not in ("", "…")]
        previous = "" if links else block.language
    if not found:
        raise Failure(f"{page.name}: the page has no steps")
    return found


def first_missing(expected: list[str], output: str) -> str | None:
    """The first expected line that the output lacks, after the lines before it."""
    rest = (" ".join(line.split()) for line in output.splitlines())
    for line in expected:
        pattern = ".*".join(re.escape(part) for part in " ".join(line.split()).split("…"))
        if not any(re.fullmatch(pattern, printed) for printed in rest):
            return line
    return None


def shown_examples(page: Path) -> set[Path]:
    leads = (block.prose.strip().rpartition("\n")[2] for block in blocks(page.read_text()))
    return {(page.parent / target).resolve() for lead in leads for _, target in EXAMPLE.findall(lead)[-1:]}
