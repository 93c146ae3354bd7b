"""Hooks of MkDocs for the changelog, and for the private classes that public methods return."""

import inspect
import re
from collections.abc import Iterable
from pathlib import Path
from typing import get_args, get_type_hints

from mkdocs.structure.pages import Page

from casty_trio import ActorSystem, ClusterClient, MailboxReceiveChannel
from casty_trio.cluster import Inspector
from casty_trio.testing import Network
from casty_trio.workflows import Queues, Schedules

CHANGELOG = Path(__file__).parents[1] / "CHANGELOG.md"
MARK = "<!-- records -->"
METHODS = (
    *(method for name, method in vars(Inspector).items() if not name.startswith("_")),
    ActorSystem.projections,
    ClusterClient.statistics,
    MailboxReceiveChannel[object].statistics,
    Queues.info,
    Schedules.info,
    Network.statistics,
)


def records_in(annotations: Iterable[object]) -> set[type]:
    """Return the library's classes in some annotations, and those in their fields."""
    found = set[type]()
    for each in annotations:
        found |= records_in(get_args(each))
        if isinstance(each, type) and each.__module__.startswith("casty_trio"):
            found |= {each} | records_in(get_type_hints(each).values())
    return found


def section(record: type) -> str:
    summary, _, attributes = (inspect.getdoc(record) or "").partition("\nAttributes:\n")
    fields = "\n".join(f"{name}: {inspect.formatannotation(hint)}" for name, hint in get_type_hints(record).items())
    fields = re.sub(r"casty_trio[\w.]*\.", "", fields)
    attributes = re.sub(r"^    (\w+):", r"- `\1`:", attributes, flags=re.MULTILINE)
    return f"## {record.__name__}\n\n{summary}\n\n```text\n{fields}\n```\n\n{attributes}\n"


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Fill reference/changelog.md with CHANGELOG.md, and reference/results.md with the fields of the records."""
    if page.file.src_uri == "reference/changelog.md":
        # The links of the file start at the root of the repository, and those of the page in docs/reference/.
        return CHANGELOG.read_text(encoding="utf-8").replace("](docs/", "](../")
    if MARK not in markdown:
        return markdown
    records = records_in(get_type_hints(method)["return"] for method in METHODS)
    return markdown.replace(MARK, "\n".join(sorted(section(each) for each in records if "._" in each.__module__)))


def on_post_page(output: str, **_: object) -> str:
    """Remove the private paths from the tooltips of annotations, where mkdocstrings shows the place of the definition."""
    return re.sub(r'title="[^"]*"', lambda title: re.sub(r"casty_trio[\w.]*?\._[a-z][\w.]*\.", "", title[0]), output)
