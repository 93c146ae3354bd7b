"""Hooks of MkDocs, which fill the generated pages, and turn guarantees, examples and public names into links.

The tests load this file where MkDocs is not installed, so it does not import MkDocs at the top.
"""

import inspect
import posixpath
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, get_args, get_type_hints

from casty_trio import ActorSystem, ClusterClient, MailboxReceiveChannel
from casty_trio.cluster import Inspector
from casty_trio.testing import Network
from casty_trio.workflows import Queues, Schedules

if TYPE_CHECKING:
    from mkdocs.config.defaults import MkDocsConfig
    from mkdocs.structure.files import Files
    from mkdocs.structure.nav import Navigation
    from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
CHANGELOG = ROOT / "CHANGELOG.md"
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

GUARANTEE_PAGES = "reference/semantics/"
RECORD_PAGE = "reference/results/"
API_PAGES = ("reference/api/", RECORD_PAGE)

NUMBER = r"[A-Z]\d+"
GUARANTEE = re.compile(rf"^\*\*(?P<number>{NUMBER})\. (?P<title>.+?)\.?\*\*\s*", re.MULTILINE | re.DOTALL)
# Some products have the name of a guarantee, as in "Amazon S3" and "S3-compatible".
MENTION = re.compile(rf"(?<!Amazon\s)(?<!AWS\s)(?<!Apple\s)(?<![\w/-]){NUMBER}(?![\w-])")
LINK_OF_NUMBERS = re.compile(rf'<a href="(?!http)[^"]*">(?P<text>{NUMBER}(?:(?:,|\s|and|or|to)+{NUMBER})*)</a>')

EXAMPLE = re.compile(r"(?<!\[)`(?P<path>examples/[\w/]+(?:\.py|/))`")
LANGUAGES = {".py": "python", ".html": "html"}

# The headings and fields of the API pages come from mkdocstrings, and those of the records from `section`.
DEFINITION = re.compile(
    r'<h\d id="(?P<anchor>[^"]+)"[^>]*>(?P<title>\w*)'
    r"|<b><code>(?:<span[^>]*>)?(?P<field>\w+)<"
    r"|<li><code>(?P<record_field>\w+)</code>:"
)
# Arguments may follow the name, as in `Behaviors.stopped()` and `Entity[...]`.
NAME_IN_CODE = re.compile(r"<code>(?P<name>@?[\w.]+)(?:[(\[][^<]*)?</code>")
# In these phrases, a public name stands for a class of another project.
FOREIGN_NAMES = ("<code>Lease</code> of <code>coordination.k8s.io</code>",)

# The classes of the checkbox that opens a group with the title "Guides".
CLOSED_GUIDES = re.compile(r'md-toggle (?="[^>]*"\s*>\s*<label[^>]*>\s*<span class="md-ellipsis">\s*Guides\s*<)')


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


def add_guarantee_headings(markdown: str) -> str:
    """Turn the bold number and title of each guarantee into a heading, whose anchor is the number."""

    def heading(guarantee: re.Match[str]) -> str:
        is_in_section = "\n## " in markdown[: guarantee.start()]
        level = "###" if is_in_section else "##"
        number = guarantee["number"]
        title = " ".join(guarantee["title"].split())
        return f"{level} {number}. {title} {{ #{number} .guarantee }}\n\n"

    return GUARANTEE.sub(heading, markdown)


def page_of_example(path: str) -> str:
    return path.removesuffix("/").removesuffix(".py") + ".md"


def link_examples(markdown: str, page_file: str) -> str:
    """Link each path of an example, such as `examples/bank.py` or `examples/room/`, to the page that shows it."""

    def add_link(example: re.Match[str]) -> str:
        target = posixpath.relpath(page_of_example(example["path"]), posixpath.dirname(page_file))
        return f"[{example[0]}]({target})"

    return EXAMPLE.sub(add_link, markdown)


def listing(file: Path) -> str:
    """Return the code of a file, and its output if that is recorded."""
    markdown = f"````{LANGUAGES[file.suffix]}\n{file.read_text(encoding='utf-8')}````\n"
    output = file.with_suffix(".out")
    if output.exists():
        markdown += f"\nOutput:\n\n```text\n{output.read_text(encoding='utf-8')}```\n"
    return markdown


def show_example(path: str) -> str:
    """Return the page of an example. That of a folder has its README and all its programs."""
    example = ROOT / path
    parts = ["---\nsearch: { exclude: true }\nhide: [navigation]\n---", f"# {path}"]
    if example.is_file():
        return "\n\n".join([*parts, listing(example)])

    readme = example / "README.md"
    if readme.exists():
        _title, _, text = readme.read_text(encoding="utf-8").partition("\n")
        parts.append(text.replace("](../../docs/", "](../"))
    for file in sorted(example.rglob("*")):
        if file.suffix in LANGUAGES:
            parts += [f"## `{file.relative_to(example).as_posix()}`", listing(file)]
    return "\n\n".join(parts)


def find_guarantees(pages: dict[str, str]) -> dict[str, str]:
    """Return the URL of each guarantee by its number. `pages` has the HTML of each page by its URL."""
    return {
        number: f"{url}#{number}"
        for url, html in pages.items()
        if url.startswith(GUARANTEE_PAGES)
        for number in re.findall(rf'<h\d [^>]*id="({NUMBER})"', html)
    }


def find_definitions(pages: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield the full name and the URL of each class, function, member and parameter that the API pages document."""
    for url, html in pages.items():
        if not url.startswith(API_PAGES):
            continue

        owner = anchor = ""
        for found in DEFINITION.finditer(html):
            if not found["anchor"]:
                # A field or parameter has no anchor, so its link leads to the heading above it.
                yield f"{owner}.{found['field'] or found['record_field']}", f"{url}#{anchor}"
            elif found["anchor"].startswith("casty_trio."):
                owner = anchor = found["anchor"]
                yield owner, f"{url}#{anchor}"
            elif url == RECORD_PAGE and found[0].startswith("<h2"):
                owner, anchor = found["title"], found["anchor"]
                yield owner, f"{url}#{anchor}"


def find_names(pages: dict[str, str]) -> dict[str, str]:
    """Return the URL of each documented name, under each spelling that has only one meaning."""
    definitions = dict(find_definitions(pages))
    meanings = defaultdict[str, set[str | None]](set)
    for name, url in definitions.items():
        parts = name.split(".")
        for start in range(len(parts)):
            # Without its owner, a member or parameter gets no link. But it counts as a meaning, so that a bare `job`
            # does not lead to the function `casty_trio.job`.
            lacks_owner = ".".join(parts[:start]) in definitions
            meanings[".".join(parts[start:])].add(None if lacks_owner else url)

    names = {}
    for spelling, (url, *others) in meanings.items():
        if url and not others:
            names[spelling] = url
    return names


def replace_outside(skipped_tags: str, pattern: re.Pattern[str], replace: Callable[[re.Match[str]], str], html: str) -> str:
    """Replace the matches of a pattern, except in attributes and in the elements that the regex `skipped_tags` names."""
    skipped = rf"<(?P<tag>{skipped_tags})\b(?s:.*?)</(?P=tag)>|<\w+\s[^>]*>"
    return re.sub(f"(?P<skipped>{skipped})|{pattern.pattern}", lambda found: found["skipped"] or replace(found), html)


def link(html: str, target: str, page_url: str) -> str:
    target_page, _, anchor = target.partition("#")
    path = posixpath.relpath(f"/{target_page}", f"/{page_url}")
    return f'<a href="{path}/#{anchor}">{html}</a>'


def link_guarantees(html: str, page_url: str, guarantees: dict[str, str]) -> str:
    """Link each number of a guarantee, also where the author has linked the number to a whole page."""

    def remove_link(found: re.Match[str]) -> str:
        if all(number in guarantees for number in re.findall(NUMBER, found["text"])):
            return found["text"]
        return found[0]

    def add_link(found: re.Match[str]) -> str:
        number = found[0]
        if number not in guarantees:
            return number
        return link(number, guarantees[number], page_url)

    html = LINK_OF_NUMBERS.sub(remove_link, html)
    return replace_outside(r"a|code|pre|svg|h\d", MENTION, add_link, html)


def link_names(html: str, page_url: str, names: dict[str, str]) -> str:
    """Link each piece of inline code that is a documented name."""

    def add_link(code: re.Match[str]) -> str:
        # A decorator such as `@job` means the function, although a bare `job` is ambiguous.
        name = code["name"].replace("@", "casty_trio.")
        if name not in names or html.startswith(FOREIGN_NAMES, code.start()):
            return code[0]
        return link(code[0], names[name], page_url)

    # mkdocstrings puts the name of a parameter into <b>.
    return replace_outside(r"a|b|pre|h\d", NAME_IN_CODE, add_link, html)


@lru_cache(maxsize=1)
def find_targets(nav: Navigation) -> tuple[dict[str, str], dict[str, str]]:
    """Return the URLs of the guarantees and of the names. Each build has a new `nav`, so it searches the pages once."""
    pages = {page.url: page.content or "" for page in nav.pages}
    return find_guarantees(pages), find_names(pages)


def on_files(files: Files, config: MkDocsConfig, **_: object) -> None:
    """Add a page for each example that a page names. One that does not exist gets none, so its link fails the build."""
    from mkdocs.structure.files import File, InclusionLevel

    paths = {path for page in files.documentation_pages() for path in EXAMPLE.findall(page.content_string)}
    for path in sorted(paths):
        if (ROOT / path).exists():
            content = show_example(path)
            files.append(File.generated(config, page_of_example(path), content=content, inclusion=InclusionLevel.NOT_IN_NAV))


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Link the examples, fill the changelog and the page of the records, and give the guarantees their headings."""
    if page.url.startswith("examples/"):
        return markdown

    markdown = link_examples(markdown, page.file.src_uri)
    if page.url.startswith(GUARANTEE_PAGES):
        return add_guarantee_headings(markdown)
    if page.file.src_uri == "reference/changelog.md":
        # The links of the file start at the root of the repository, and those of the page in docs/reference/.
        return CHANGELOG.read_text(encoding="utf-8").replace("](docs/", "](../")
    if MARK not in markdown:
        return markdown
    records = records_in(get_type_hints(method)["return"] for method in METHODS)
    return markdown.replace(MARK, "\n".join(sorted(section(each) for each in records if "._" in each.__module__)))


def on_page_content(html: str, page: Page, config: MkDocsConfig, **_: object) -> str:
    """Give a page its `search_words` of mkdocs.yml as tags, which the search ranks like a title."""
    if words := config.extra["search_words"].get(page.file.src_uri):
        page.meta["tags"] = words
    return html


def on_page_context(_context: object, page: Page, nav: Navigation, **_: object) -> None:
    """Add the links. By now, MkDocs has converted all pages and docstrings to HTML, so all anchors are known."""
    guarantees, names = find_targets(nav)
    page.content = link_guarantees(page.content or "", page.url, guarantees)
    if page.url.startswith(API_PAGES):
        page.content = link_names(page.content, page.url, names)


def on_post_page(output: str, **_: object) -> str:
    """Open the guides in the sidebar, and remove private paths from the tooltips."""
    # The theme can open only all groups or none. This class opens a group on wide screens, and leaves the drawer as it is.
    output = CLOSED_GUIDES.sub("md-toggle md-toggle--indeterminate", output)

    # In the tooltip of an annotation, mkdocstrings shows the place of the definition.
    return re.sub(r'title="[^"]*"', lambda title: re.sub(r"casty_trio[\w.]*?\._[a-z][\w.]*\.", "", title[0]), output)
