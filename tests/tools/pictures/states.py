"""The states of an actor and of a member.

The drawing fails if its states differ from the enum, or the arrows of an actor from `TRANSITIONS`. Members have no such
table: any step forward is allowed, and the picture shows the usual ones.
"""

from collections.abc import Collection, Mapping
from enum import Enum
from typing import NamedTuple, TypeVar

from casty_trio._actors.supervision.life_cycle import (
    ENDED,
    FINISHING,
    RESTARTING,
    RUNNING,
    STARTING,
    STOPPING,
    TRANSITIONS,
    ActorState,
)
from casty_trio._base.interfaces.member import MemberStatus
from tests.tools.pictures.drawing import Anchor, Box, Drawing, Point, Tone

State = TypeVar("State", bound=Enum)


class Place(NamedTuple):
    box: Box
    tone: Tone
    remark: str = ""


class Edge(NamedTuple):
    points: list[Point]
    label: str
    label_at: Point
    anchor: Anchor = "middle"
    tone: Tone = "grey"


def check_same(drawn: Collection[object], in_code: Collection[object]) -> None:
    if difference := set(drawn) ^ set(in_code):
        raise ValueError(f"the code and tests/tools/pictures/states.py differ in {difference}")


def draw(drawing: Drawing, states: type[State], places: Mapping[State, Place], edges: Collection[Edge]) -> Drawing:
    check_same(places, list(states))
    for state in states:
        box, tone, remark = places[state]
        drawing.box(box, tone, state.name.capitalize().replace("_", " "), remark)
    for edge in edges:
        drawing.arrow(*edge.points, tone=edge.tone)
        drawing.remark(edge.label_at, edge.label, edge.tone, edge.anchor)
    return drawing


def cell() -> Drawing:
    starting, running, stopping = (Box(x, 104, 140, 56) for x in (132, 372, 628))
    restarting, finishing, ended = (Box(x, 252, 140, 56) for x in (132, 372, 628))
    places = {
        STARTING: Place(starting, "blue", "messages wait"),
        RUNNING: Place(running, "green", "handles messages"),
        RESTARTING: Place(restarting, "amber", "messages wait"),
        FINISHING: Place(finishing, "blue", "never restarts"),
        STOPPING: Place(stopping, "red", "children stop"),
        ENDED: Place(ended, "grey", "the name is free"),
    }
    loop = [restarting.bottom(22), (154, 308), (110, 308), restarting.bottom(-22)]
    edges = {
        (STARTING, RUNNING): Edge([starting.right(), running.left()], "set up", (250, 91)),
        (STARTING, RESTARTING): Edge([starting.bottom(14), restarting.top(14)], "fails", (154, 178), "start", "amber"),
        (RESTARTING, STARTING): Edge([restarting.top(-14), starting.bottom(-14)], "after the\nback-off", (110, 178), "end"),
        (RESTARTING, RESTARTING): Edge(loop, "fails again", (162, 298), "start", "amber"),
        (RUNNING, RESTARTING): Edge([running.bottom(-56), restarting.right(-14)], "fails", (252, 176), "end", "amber"),
        (RUNNING, FINISHING): Edge([running.bottom(), finishing.top()], "stop\nmessage of\nan entity", (380, 178), "start"),
        (STOPPING, ENDED): Edge([stopping.bottom(), ended.top()], "hooks\nhave run", (636, 178), "start"),
    }
    alive = Box.between(24, 54, 464, 328)
    from_alive = [(state, STOPPING) for state in (STARTING, RUNNING, RESTARTING, FINISHING)]
    check_same([*edges, *from_alive], [(old, new) for old in TRANSITIONS for new in TRANSITIONS[old]])
    stop = Edge([(464, 104), stopping.left()], "from any\nof these", (509, 81), tone="red")
    spawn = Edge([(132, 22), starting.top()], "`spawn`", (142, 32), "start")
    drawing = Drawing("The states of an actor", 352)
    drawing.rectangle(alive, "frame dashed grey", 12)
    drawing.remark((509, 136), "stops, or\nfails for\ngood", "red")
    return draw(drawing, ActorState, places, [*edges.values(), stop, spawn])


def member() -> Drawing:
    joining, up, leaving, exiting = (Box(x, 68, 104, 44) for x in (94, 272, 450, 628))
    weakly_up, down, removed = Box(183, 170, 116, 44), Box(361, 296, 104, 44), Box(628, 296, 104, 44)
    places = {
        MemberStatus.JOINING: Place(joining, "blue"),
        MemberStatus.WEAKLY_UP: Place(weakly_up, "amber"),
        MemberStatus.UP: Place(up, "green"),
        MemberStatus.LEAVING: Place(leaving, "blue"),
        MemberStatus.EXITING: Place(exiting, "blue"),
        MemberStatus.DOWN: Place(down, "red"),
        MemberStatus.REMOVED: Place(removed, "grey"),
    }
    edges = [
        Edge([joining.right(), up.left()], "all agree", (182, 55)),
        Edge([up.right(), leaving.left()], "leaves", (360, 55)),
        Edge([leaving.right(), exiting.left()], "all agree", (538, 55)),
        Edge([joining.bottom(), (94, 170), weakly_up.left()], "some are\nunreachable", (102, 119), "start"),
        Edge([weakly_up.right(), (272, 170), up.bottom()], "all agree", (280, 119), "start"),
        Edge([exiting.bottom(), removed.top()], "the leader\nremoves it", (620, 160), "end"),
        Edge([(361, 212), down.top()], "from any of these:\ndeclared down", (351, 243), "end", "red"),
        Edge([down.right(), removed.left()], "after a safety margin", (494, 283)),
    ]
    drawing = Drawing("The statuses of a member of a cluster", 342)
    drawing.rectangle(Box.between(24, 24, 696, 212), "frame dashed grey", 12)
    drawing.remark((26, 296), "A status only moves forward.\nA node that returns is a new member.", anchor="start")
    return draw(drawing, MemberStatus, places, edges)
