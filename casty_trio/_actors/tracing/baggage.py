"""Converts the baggage of OpenTelemetry to the string in a `TraceContext`, and back.

The limits are those of the W3C, and values become strings, as in a header of HTTP. The propagator of OpenTelemetry is not
used, because it logs a line for each malformed entry that a peer sends.
"""

from collections.abc import Callable
from typing import Final
from urllib.parse import parse_qsl, urlencode

from opentelemetry import baggage
from opentelemetry.context import Context

from casty_trio._base.refs.traced_message import MAX_BAGGAGE

MAX_ENTRIES: Final = 64
"""The maximum number of baggage entries, as the W3C limits it."""


def encode_baggage(on_dropped: Callable[[str], None]) -> str:
    """Encode the current baggage as a query string. ``on_dropped`` gets the name of each entry beyond the limits."""
    entries = list[str]()
    size = -1  # the first entry has no separator
    for name, value in baggage.get_all().items():
        entry = urlencode({name: value}, errors="replace")
        if len(entries) < MAX_ENTRIES and size + 1 + len(entry) <= MAX_BAGGAGE:
            entries.append(entry)
            size += 1 + len(entry)
        else:
            on_dropped(name)
    return "&".join(entries)


def with_baggage(context: Context, encoded: str) -> Context:
    """Return a copy of an OpenTelemetry context with the baggage entries of ``encoded``, a query string."""
    if encoded:
        # Each entry copies all others, so the limit also applies to the string of a peer.
        for name, value in parse_qsl(encoded, keep_blank_values=True)[:MAX_ENTRIES]:
            context = baggage.set_baggage(name, value, context)
    return context
