"""Filters that turn numbers, names and values into text for people."""

import json
import re
import unicodedata
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlencode

from markupsafe import Markup, escape

from casty_trio._monitoring.formatting import DURATIONS, SIZES, Units, duration_text, in_unit, number

NOTHING: Final = Markup('<span class="muted">&ndash;</span>')

_INVISIBLE: Final = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})  # controls, directions of text, surrogates, line ends
_ESCAPE: Final = '<span class="escape">{}</span>'
_OUTER_SPACE: Final = re.compile(r"\A\s|\s\Z")
_JSON_TOKEN: Final = re.compile(
    r'(?P<key>"(?:[^"\\]|\\.)*"(?=:))|(?P<string>"(?:[^"\\]|\\.)*")|(?P<literal>[\w.+-]+)|[^"\w-]+'
)


def _with_unit(value: float, units: Units) -> Markup:
    return Markup('{}<span class="unit">&nbsp;{}</span>').format(*in_unit(value, units))


def duration(seconds: float | None) -> Markup:
    """A duration in the largest unit that fits; a dash for None and for 0."""
    return _with_unit(abs(seconds), DURATIONS) if seconds else NOTHING


def size(length: int) -> Markup:
    return _with_unit(length, SIZES)


def rate(per_second: float) -> Markup:
    return Markup('{}<span class="unit">/s</span>').format(number(per_second))


def ago(moment: float, now: float) -> Markup:
    """The time since a moment. The tooltip has the date."""
    return _time(moment, "just now" if now - moment < 1 else f"{duration_text(int(now - moment))} ago")


def until(moment: float, now: float) -> Markup:
    """The time until a moment, or for how long it is overdue. The tooltip has the date."""
    left = int(moment - now)
    return _time(
        moment, f"in {duration_text(left)}" if left > 0 else f"{duration_text(-left)} overdue" if left < 0 else "now"
    )


def clock_time(moment: float) -> Markup:
    """The date and the second of a moment, for a text that no update changes."""
    return _time(moment, f"{datetime.fromtimestamp(moment, UTC):%Y-%m-%d %H:%M:%S} UTC")


def _time(moment: float, text: str) -> Markup:
    return Markup('<time datetime="{0:%Y-%m-%dT%H:%M:%SZ}" title="{0:%Y-%m-%d %H:%M:%S} UTC">{1}</time>').format(
        datetime.fromtimestamp(moment, UTC), text
    )


def _escapes(text: str, pattern: str, keep: str) -> dict[int, str]:
    found = (each for each in set(text) if each not in keep and unicodedata.category(each) in _INVISIBLE)
    return {ord(each): pattern.format(ascii(each)[1:-1]) for each in found}


def printable(value: object) -> object:
    """Escape the invisible characters of a string, which could disguise it or reverse the text beside it.

    Jinja applies this to all output.
    """
    if not isinstance(value, str) or isinstance(value, Markup) or value.isprintable():
        return value
    return value.translate(_escapes(value, "{}", keep="\n"))


def name(text: str) -> Markup:
    """Render an id or another name as HTML. Its writing direction is isolated, and invisible characters are shown.

    So is a space at its start or its end.
    """
    marked = str(escape(text)).translate(_escapes(text, _ESCAPE, keep=""))
    return Markup("<bdi>" + _OUTER_SPACE.sub(_ESCAPE.format("\N{OPEN BOX}"), marked) + "</bdi>")


def highlighted(value: object, indent: int | None = 2) -> Markup:
    """A value as JSON with colours."""
    text = str(printable(json.dumps(value, indent=indent, ensure_ascii=False, default=repr)))
    span = Markup('<bdi class="{}">{}</bdi>')
    return Markup().join(
        span.format(token.lastgroup, token[0]) if token.lastgroup else token[0] for token in _JSON_TOKEN.finditer(text)
    )


def link(page: str, /, **query: object) -> str:
    """The address of a page.

    All pages lie in one folder, so relative addresses work under every prefix. Names travel in the query, because
    browsers and proxies would interpret ``..`` and ``%2F`` in a path.
    """
    return f"{page}?{urlencode(query, errors='replace')}"
