"""The navigation in mkdocs.yml, and the headings and links that docs/hooks.py adds to the pages."""

import re
import runpy
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

ROOT = Path(__file__).parents[2]
NAV = yaml.safe_load((ROOT / "mkdocs.yml").read_text(encoding="utf-8"))["nav"]
# An import would make mypy look for MkDocs, which only the session `docs` installs.
HOOKS = runpy.run_path(str(ROOT / "docs/hooks.py"))

GUARANTEE_PAGE = '<h2 class="guarantee" id="S1">S1. One</h2> <h2 class="guarantee" id="S3">S3. Three</h2>'
API_PAGE = """
<h3 id="casty_trio.job"></h3>
<h3 id="casty_trio.sql.first_time"></h3>
<h3 id="casty_trio.Queue"></h3> <b><code><span title="casty_trio.Queue.limit">limit</span></code></b>
<h4 id="casty_trio.Queue.add"></h4> <b><code>job</code></b>
"""
PAGES = {"reference/semantics/sharding/": GUARANTEE_PAGE, "reference/api/jobs/": API_PAGE}


def entries_in(nav: list[dict[str, Any]]) -> Iterator[tuple[str, Any]]:
    """Yield the title of each page and group, with the file of the page or the entries of the group."""
    for entry in nav:
        for title, content in entry.items():
            yield title, content
            if isinstance(content, list):
                yield from entries_in(content)


def repeated(titles: Iterator[str]) -> list[str]:
    return [title for title, count in Counter(titles).items() if count > 1]


def link_guarantees(html: str) -> Any:
    return HOOKS["link_guarantees"](html, "reference/limits/", HOOKS["find_guarantees"](PAGES))


def link_names(html: str) -> Any:
    return HOOKS["link_names"](html, "reference/api/actors/", HOOKS["find_names"](PAGES))


def test_no_two_pages_have_the_same_title() -> None:
    assert repeated(title for title, content in entries_in(NAV) if isinstance(content, str)) == []


def test_no_two_entries_of_a_tab_have_the_same_title() -> None:
    for tab in NAV:
        assert repeated(title for title, _ in entries_in([tab])) == []


def test_each_guarantee_becomes_a_heading() -> None:
    markdown = "\n".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/reference/semantics/*.md"))
    numbers = re.findall(r"^\*\*([A-Z]\d+)\b", markdown, re.MULTILINE)
    anchors = re.findall(r"\n\n#+ .* \{ #(\w+) \.guarantee \}$", HOOKS["add_guarantee_headings"](markdown), re.MULTILINE)

    assert "L1" in numbers
    assert anchors == numbers
    assert repeated(iter(numbers)) == []


def test_heading_of_a_guarantee_is_one_line_below_its_section() -> None:
    markdown = "# Page\n\n**L1. One.** Text.\n\n## Section\n\n**L2. A long\n`title`.**\nText."

    assert HOOKS["add_guarantee_headings"](markdown) == (
        "# Page\n\n## L1. One { #L1 .guarantee }\n\nText.\n\n"
        "## Section\n\n### L2. A long `title` { #L2 .guarantee }\n\nText."
    )


@pytest.mark.parametrize("html", ["(S1 to S3)", '(<a href="../semantics/sharding/#moves">S1 to S3</a>)'])
def test_mention_of_a_guarantee_links_to_it(html: str) -> None:
    assert link_guarantees(html) == (
        '(<a href="../semantics/sharding/#S1">S1</a> to <a href="../semantics/sharding/#S3">S3</a>)'
    )


@pytest.mark.parametrize(
    "html",
    [
        "<code>S1</code>",
        "<h2>About S1</h2>",
        '<a href="../other/">see S1</a>',
        '<a href="https://example.org">S3</a>',
        '<img alt="S1">',
        "Amazon S3, S3-compatible, ES1, S10, I5",
    ],
)
def test_code_headings_links_and_other_numbers_get_no_link(html: str) -> None:
    assert link_guarantees(html) == html


@pytest.mark.parametrize(
    ("code", "anchor"),
    [
        ("Queue", "Queue"),
        ("Queue.add(...)", "Queue.add"),
        ("Queue.limit", "Queue"),
        ("first_time", "sql.first_time"),
        ("sql.first_time", "sql.first_time"),
        ("casty_trio.job", "job"),
        ("@job", "job"),
    ],
)
def test_public_name_links_to_its_description(code: str, anchor: str) -> None:
    assert link_names(f"<code>{code}</code>") == f'<a href="../jobs/#casty_trio.{anchor}"><code>{code}</code></a>'


@pytest.mark.parametrize("code", ["job", "add", "limit", "Queue.hidden", "asyncio.Queue", "Unknown"])
def test_ambiguous_or_undocumented_name_gets_no_link(code: str) -> None:
    assert link_names(f"<code>{code}</code>") == f"<code>{code}</code>"


@pytest.mark.parametrize(("path", "page"), [("examples/guides/spy.py", "guides/spy.md"), ("examples/room/", "room.md")])
def test_path_of_an_example_links_to_its_page(path: str, page: str) -> None:
    assert HOOKS["link_examples"](f"See `{path}`.", "how-to/a.md") == f"See [`{path}`](../examples/{page})."


def test_page_of_a_folder_has_its_programs_and_their_output() -> None:
    page = HOOKS["show_example"]("examples/vault/")

    for name in ("box.py", "run.py", "run.out"):
        assert (ROOT / "examples/vault" / name).read_text(encoding="utf-8") in page
