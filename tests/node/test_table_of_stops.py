"""The outcome of a message for each kind of stop, sender and receiver. Each receiver has a backlog when the stop starts.

| Stop | |
| --- | --- |
| leave | the oldest of three nodes leaves, as in a rolling deploy |
| restart | the only node stops, and a new one starts three seconds after its end |
| overlap | a replacement starts while the only node is still stopping |
| all | three nodes stop within 0.4 seconds, and three others start slowly |

The sender "method" is a sharded actor that handles the call of a client. The senders with "-end" are clean-ups: a resource,
unless the name says that a sharded behaviour sends at its stop message or in `post_stop`. The "hook" is one of ``leave``.

Most receivers save when a resource closes. The last two columns have all other ways to save, and a message for each:

| Receiver | |
| --- | --- |
| sharded-saves | a stop message, also of remembered actors and daemons; `post_stop`; a resource, also of an `Entity` |
| other-saves | a singleton with a stop message or `post_stop`; a local actor with `post_stop` |

No warning excuses a loss in these two columns: an actor that has confirmed a call has to save it.

| Outcome | |
| --- | --- |
| arrives | each message is handled, and its receiver saves it |
| raises | some calls raise an error in their senders, or are cancelled with them |
| warns | some tells are dropped, and a warning names their receiver |

When all nodes stop, the outcome depends on the timing. So the guide promises less than these rows show.
"""

from pathlib import Path

import pytest

from tests.node.stop_scenario import BEHAVIOR_SENDERS, LOSS, SAVERS, Cell, run_cell

TABLE = """
                         tell     tell      tell     call     call      call     call     call     call          call
                         sharded  singleton local    sharded  singleton local    entity   job      sharded-saves other-saves

leave   client           arrives  arrives   -        arrives  arrives   -        arrives  arrives  -             -
leave   method           arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   job              arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   singleton-timer  arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   sharded-timer    arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   entity-timer     arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   local-loop       arrives  arrives   arrives  raises   arrives   arrives  arrives  arrives  arrives       arrives
leave   local-timer      arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   singleton-end    arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   sharded-end      arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
leave   message-end      -        -         -        -        -         -        -        -        arrives       arrives
leave   slow-message-end -        -         -        -        -         -        -        -        arrives       arrives
leave   post-stop-end    -        -         -        -        -         -        -        -        arrives       arrives
leave   hook             -        -         -        -        -         -        -        -        arrives       arrives
leave   local-end        warns    warns     warns    raises   raises    raises   raises   arrives  raises        raises

restart client           arrives  arrives   -        arrives  arrives   -        arrives  arrives  -             -
restart method           arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
restart job              arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
restart singleton-timer  arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
restart sharded-timer    arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  raises        raises
restart entity-timer     arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  raises        raises
restart local-loop       warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
restart local-timer      warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
restart singleton-end    arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  arrives       raises
restart sharded-end      warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
restart message-end      -        -         -        -        -         -        -        -        raises        raises
restart slow-message-end -        -         -        -        -         -        -        -        raises        raises
restart post-stop-end    -        -         -        -        -         -        -        -        raises        raises
restart hook             -        -         -        -        -         -        -        -        raises        raises
restart local-end        warns    warns     warns    raises   raises    raises   raises   arrives  raises        raises

overlap client           arrives  arrives   -        arrives  arrives   -        arrives  arrives  -             -
overlap method           arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
overlap job              arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
overlap singleton-timer  arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
overlap sharded-timer    arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  raises        raises
overlap entity-timer     arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  raises        raises
overlap local-loop       warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
overlap local-timer      warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
overlap singleton-end    arrives  warns     arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
overlap sharded-end      warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
overlap message-end      -        -         -        -        -         -        -        -        raises        arrives
overlap slow-message-end -        -         -        -        -         -        -        -        arrives       arrives
overlap post-stop-end    -        -         -        -        -         -        -        -        raises        raises
overlap hook             -        -         -        -        -         -        -        -        raises        arrives
overlap local-end        warns    warns     warns    raises   raises    raises   raises   arrives  raises        raises

all     client           arrives  arrives   -        arrives  arrives   -        arrives  arrives  -             -
all     method           arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
all     job              arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  raises        arrives
all     singleton-timer  arrives  arrives   arrives  arrives  arrives   arrives  arrives  arrives  arrives       arrives
all     sharded-timer    arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  raises        arrives
all     entity-timer     arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  raises        arrives
all     local-loop       warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
all     local-timer      warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
all     singleton-end    arrives  warns     arrives  arrives  raises    arrives  arrives  arrives  arrives       raises
all     sharded-end      warns    warns     arrives  raises   raises    arrives  raises   arrives  raises        raises
all     message-end      -        -         -        -        -         -        -        -        raises        raises
all     slow-message-end -        -         -        -        -         -        -        -        raises        raises
all     post-stop-end    -        -         -        -        -         -        -        -        raises        raises
all     hook             -        -         -        -        -         -        -        -        raises        raises
all     local-end        warns    warns     warns    raises   raises    raises   raises   arrives  raises        raises
"""

ROWS_OF_THE_GUIDE = {
    "A client": ["client"],
    "A method that a client has called": ["method"],
    "A job": ["job"],
    "A timer of a singleton": ["singleton-timer"],
    "A timer of a sharded actor": ["sharded-timer"],
    "A timer of an `Entity`": ["entity-timer"],
    "A clean-up of a sharded actor or a singleton": ["sharded-end", "singleton-end", *BEHAVIOR_SENDERS],
    "A loop or timer of a local actor": ["local-loop", "local-timer"],
    "A clean-up of a local actor": ["local-end"],
}
COLUMNS_OF_THE_GUIDE = [["leave"], ["restart", "overlap"], ["all"]]


def read_table() -> dict[Cell, str]:
    hows, receivers, *rows = (line.split() for line in TABLE.splitlines() if line)
    return {
        Cell(stop, sender, how, receiver): outcome
        for stop, sender, *outcomes in rows
        for how, receiver, outcome in zip(hows, receivers, outcomes, strict=True)
        if outcome != "-"
    }


OUTCOMES = read_table()


def is_selected(cell: Cell) -> bool:
    """Whether a cell runs without the mark ``long``. The selection has each stop, sender and receiver."""
    if cell.receiver in SAVERS:
        if cell.stop == "restart":
            return cell.sender in (*BEHAVIOR_SENDERS, "hook")
        return cell.sender == "sharded-end" and cell.receiver == "sharded-saves"
    if cell.stop == "restart":
        return cell.sender == "client" or (cell.how == "tell" and cell.receiver != "local")
    return cell.how == "tell" and cell.sender in ("client", "local-end")


@pytest.mark.parametrize(
    "cell", [pytest.param(cell, id="-".join(cell), marks=() if is_selected(cell) else pytest.mark.long) for cell in OUTCOMES]
)
def test_message_has_the_outcome_in_the_table(cell: Cell) -> None:
    """K10, L4, S2, S12, S17."""
    ledger = run_cell(cell)

    assert len(ledger.sent_at) > len(ledger.backlog) > 0
    assert not ledger.lost_in_silence()
    assert set(ledger.saved().values()) == {1}
    assert not ledger.early_loads
    assert not ledger.second_saves
    assert ledger.outcome() == OUTCOMES[cell]
    if cell.stop != "all":
        assert ledger.backlog <= ledger.saved().keys()
        if OUTCOMES[cell] == "arrives":
            assert not [text for _, text in ledger.warnings if LOSS.search(text)]


@pytest.mark.parametrize("title", ROWS_OF_THE_GUIDE)
def test_guide_agrees_with_the_table(title: str) -> None:
    guide = (Path(__file__).parents[2] / "docs/how-to/roll-out.md").read_text()
    [row] = [line for line in guide.splitlines() if line.startswith(f"| {title} |")]

    for stops, text in zip(COLUMNS_OF_THE_GUIDE, row.strip("| ").split(" | ")[1:], strict=True):
        cells = [cell for cell in OUTCOMES if cell.stop in stops and cell.sender in ROWS_OF_THE_GUIDE[title]]
        all_arrive = all(OUTCOMES[cell] == "arrives" for cell in cells)
        assert text == "arrives" if all_arrive else "can fail" in text
