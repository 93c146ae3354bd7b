"""The search field of the dashboard: finds the pages that a name or an id may mean."""

from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final, NamedTuple
from urllib.parse import unquote

from msgspec.structs import replace

from casty_trio._actors.metrics.reports import is_internal_type
from casty_trio._monitoring.inspector import Inspector, workflows_with_id
from casty_trio._monitoring.inspector_results import ClusterDetail, EntityDetail, Workflows
from casty_trio._monitoring.problem_detection import queues_of
from casty_trio._stores.state_store import is_storable
from casty_trio.errors import RequestRefusedError, SettingsError
from casty_trio.web._dashboard.pages import Variables, Visit, is_blank, together
from casty_trio.web._dashboard.summaries import types_of
from casty_trio.web._dashboard.template_filters import link

MAX_LOOKUPS: Final = 10
"""The number of entities that one search looks up concurrently. A node refuses too many concurrent queries."""


class Match(NamedTuple):
    """A page that the search has found. ``kind`` and ``name`` describe it in a choice."""

    kind: str
    name: str
    address: str


async def search(visit: Visit) -> str | Variables:
    """Return the address of the only match, or the variables of the page for several matches or none.

    The first of these steps that finds anything counts: a type, ``Type/id`` or a path, a whole name or id, a part of one.
    """
    inspector = visit.inspector
    text = visit.text("q").lstrip()
    term = text.rstrip()
    if not term.removeprefix("/"):
        return "entities"

    found = await together(
        cluster=inspector.cluster,
        page=partial(inspector.workflows, prefix=term if is_storable(term) else "", limit=1),
        with_id=partial(workflows_with_id, inspector, term),
    )
    cluster: ClusterDetail = found["cluster"]
    page: Workflows = found["page"]
    with_id: Workflows = found["with_id"]
    types = {name: link("type", name=name) for name in types_of(cluster)}
    types |= {name: link("workflows", type=name) for name in page.types}

    type_name = term.strip("/")
    if type_name in types:
        return types[type_name]

    named = _named_entities(text, list(types))
    entities = await _look_up(inspector, named)
    matches = _existing(entities)
    if not matches:
        entities += await _look_up(inspector, _entities_with_id(text, cluster))
        matches = _node_and_queue(term, cluster) + _existing(entities)
        matches += [_match("Workflow", each.type, each.id) for each in with_id.workflows]
    if not matches:
        matches = _types_with_part(type_name, types)
        if page.workflows and is_storable(term):
            matches.append(Match("Workflows", f"{term}…", link("workflows", prefix=term)))

    if len(matches) == 1:
        return matches[0].address
    if named and not matches and named[0][0] in ("", *types):  # its page explains what is missing, or could not be read
        return link("entity", type=named[0][0], id=named[0][1])

    store_errors = [page.store_error, with_id.store_error, *(entity.store_error for entity in entities)]
    store_error = next(filter(None, store_errors), None)
    silent = sorted({*cluster.silent, *(node for entity in entities for node in entity.silent)})
    return {"term": term, "matches": matches, "silent": silent, "store_error": store_error}


def _spellings(entity_id: str) -> list[str]:
    """Return an id without and with the spaces around it. People paste them by accident, but an id may have them."""
    return [each for each in dict.fromkeys([entity_id.strip(), entity_id]) if each.strip()]


def _named_entities(text: str, types: list[str]) -> list[tuple[str, str]]:
    """Return the types and the ids that ``text`` names as ``Type/id``. A path, as in the log, has an empty type.

    A type that is not in ``types`` counts, too: the store may have its entities while its nodes are silent or gone.
    """
    name, _, entity_id = text.partition("/")
    name = name.strip()
    if not name:
        return [("", entity_id.rstrip())]

    meant = [name] if name in types else [each for each in types if each.casefold() == name.casefold()]
    return [(each, spelling) for each in meant or [name] for spelling in _spellings(entity_id)]


def _entities_with_id(text: str, cluster: ClusterDetail) -> list[tuple[str, str]]:
    """Return the types and the ids of the entities that ``text`` may mean as a bare id."""
    sharded = [
        name for name, reports in types_of(cluster).items() if any(each.kind == "sharded" for each in reports.values())
    ]
    return [(name, spelling) for name in sharded if not is_internal_type(name) for spelling in _spellings(text)]


def _node_and_queue(name: str, cluster: ClusterDetail) -> list[Match]:
    matches = list[Match]()
    if any(member.node == name for member in cluster.members):
        matches.append(Match("Node", name, link("actors", node=name)))
    if any(queue.name == name for queue in queues_of(cluster)):
        matches.append(Match("Queue", name, "queues"))
    return matches


async def _look_up(inspector: Inspector, keys: list[tuple[str, str]]) -> list[EntityDetail]:
    """Look up entities by their types and ids. Those that the inspector refuses as unknown or invalid are left out."""

    async def look_up_one(type_name: str, entity_id: str) -> EntityDetail | None:
        with suppress(RequestRefusedError, SettingsError):
            return await inspector.entity(type_name, entity_id)
        return None

    entities = list[EntityDetail]()
    for batch in batched(keys, MAX_LOOKUPS, strict=False):
        results = await together(**{str(key): partial(look_up_one, *key) for key in batch})
        entities += filter(None, results.values())
    return entities


def _existing(entities: list[EntityDetail]) -> list[Match]:
    """Return the entities that run or are stored. The members report a running one also while the store cannot be read."""
    existing = (each for each in entities if not is_blank(replace(each, store_error=None)))
    return sorted(_match("Workflow" if each.workflow else "Entity", each.type, each.id) for each in existing)


def _match(kind: str, type_name: str, entity_id: str) -> Match:
    return Match(kind, f"{type_name}/{entity_id}", link("entity", type=type_name, id=entity_id))


def _types_with_part(part: str, addresses: dict[str, str]) -> list[Match]:
    """Return the types whose names contain ``part``. People know ``task:shop.tasks.send_mail`` as ``send_mail``."""
    names = (name for name in sorted(addresses) if part and part.casefold() in unquote(name).casefold())
    return [Match("Type", name, addresses[name]) for name in names if not is_internal_type(name)]
