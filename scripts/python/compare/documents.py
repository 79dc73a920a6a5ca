"""Puts what was measured into documents, between the markers that say where it belongs."""

from pathlib import Path

# What may stand between `<!-- NAME: begin -->` and `<!-- NAME: end -->`.
PARTS = {"generated": "the figures of one node",
         "volume": "the figures of one node on a simulated volume",
         "cluster": "the figures of three nodes",
         "scale": "the figures of large clusters",
         "transactions": "the figures of transactions",
         "failover": "how long writing stops when a leader dies"}


def markers(part: str) -> tuple[str, str]:
    return f"<!-- {part}: begin -->\n", f"<!-- {part}: end -->\n"


def parts_of(document: Path) -> list[str]:
    """The parts that a document has room for; none if it has a marker twice, or only one of two."""
    text = document.read_text() if document.is_file() else ""
    found = [part for part in PARTS if any(marker in text for marker in markers(part))]
    for part in found:
        begin, end = markers(part)
        if text.count(begin) != 1 or text.count(end) != 1 or text.index(begin) > text.index(end):
            return []
    return found


def part_in(document: Path, part: str) -> str:
    begin, end = markers(part)
    return document.read_text().split(begin)[1].split(end)[0]


def put_into(document: Path, texts: dict[str, str]) -> None:
    """Replaces each part that the document has and `texts` brings."""
    text = document.read_text()
    for part in set(parts_of(document)) & set(texts):
        begin, end = markers(part)
        head, rest = text.split(begin)
        _, tail = rest.split(end)
        text = head + begin + texts[part] + end + tail
    document.write_text(text)


def put_rows(document: Path, part: str, rows: str) -> None:
    """Adds rows to a table that several commands fill. Each replaces the row with its title."""
    lines = (part_in(document, part) + rows).splitlines(keepends=True)
    by_title = {line.split(" | ")[0]: line for line in lines}
    put_into(document, {part: "".join(by_title.values())})
