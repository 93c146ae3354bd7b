"""Refuses a wheel that is not ready for a package index.

    python -m tests.tools.release_check dist/*.whl

An upload cannot be changed, and its page on the index is made from the metadata of the package. This program needs only the
standard library, so that the release workflow can run it without an environment.
"""

import re
import sys
from email import message_from_string
from pathlib import Path
from urllib.parse import urlsplit
from zipfile import ZipFile

CODE = re.compile(r"(`+).*?\1", re.DOTALL)
"""Blocks and spans of code. They may contain text that looks like a link, such as ``Key[int]("a")``."""

LINK = re.compile(r"""(?:\]\(\s*<?|^ *\[[^\]]+\]:\s*<?|\b(?:href|src)=["'])([^\s)>"']+)""", re.MULTILINE)
"""The target of a link or a picture, which is written inline, as a definition, or in HTML."""


def links_of(markdown: str) -> list[str]:
    """Return the targets of all links and pictures."""
    return list(dict.fromkeys(LINK.findall(CODE.sub("", markdown))))


def is_example(address: str) -> bool:
    """Whether an address is in one of the domains that are reserved for examples (RFC 2606)."""
    return f".{urlsplit(address).hostname}".endswith((".example.com", ".example.net", ".example.org"))


def relative_links(markdown: str) -> list[str]:
    """Return the targets that need the files of the repository. A link to a heading of the same page does not."""
    return [target for target in links_of(markdown) if not urlsplit(target).scheme and not target.startswith("#")]


def problems_of(wheel: Path) -> list[str]:
    with ZipFile(wheel) as archive:
        [name] = [name for name in archive.namelist() if name.endswith(".dist-info/METADATA")]
        metadata = archive.read(name).decode()

    # The description follows the headers, as the body of an email does.
    headers, _, description = metadata.partition("\n\n")
    problems = list[str]()
    fields = message_from_string(headers)
    addresses = [each.rpartition(",")[2].strip() for each in fields.get_all("Project-URL", [])]
    if not addresses:
        problems.append("It names no address of the project. Add [project.urls] to pyproject.toml.")
    if examples := [each for each in (*addresses, *links_of(description)) if is_example(each)]:
        problems.append(f"It has an example in place of an address. Write the real one into pyproject.toml: {examples[0]}")
    if links := relative_links(description):
        advice = "Let the substitutions in pyproject.toml make them absolute"
        problems.append(f"Its description has relative links, which lead nowhere on an index. {advice}: {', '.join(links)}")
    if f"pip install {fields['Name']}" not in description:
        problems.append(f"Its description does not say how to install it. Add `pip install {fields['Name']}` to README.md.")
    return problems


def main(wheel: str) -> int:
    problems = problems_of(Path(wheel))
    for problem in problems:
        print(f"{wheel} is not ready for an index. {problem}", file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
