"""The pictures in which time runs from top to bottom."""

from tests.tools.pictures.drawing import LINE, WIDTH, Box, Drawing, Tone


class Sequence(Drawing):
    """A sequence diagram. Each step is drawn below the one before."""

    def __init__(self, title: str, *parties: tuple[str, Tone], margin: float = 104) -> None:
        super().__init__(title, 84)
        distance = (WIDTH - 2 * margin) / (len(parties) - 1)
        self.columns = [margin + index * distance for index in range(len(parties))]
        for x, (name, tone) in zip(self.columns, parties, strict=True):
            self.box(Box(x, 44, 132, 40), tone, name)

    def message(self, sender: int, receiver: int, label: str, tone: Tone = "grey", *, dashed: bool = False) -> None:
        """Draw an arrow. Its label is beside the sender, so that it crosses no other party."""
        start, end = self.columns[sender], self.columns[receiver]
        middle = (start + self.columns[sender + (1 if receiver > sender else -1)]) / 2
        lines = len(label.splitlines()) * LINE
        self.text((middle, self.height + lines / 2 - 4), label, "small" if tone == "grey" else f"small toned {tone}")
        self.arrow((start, self.height + lines), (end, self.height + lines), tone=tone, dashed=dashed)
        self.height += lines + 18

    def work(self, party: int, text: str, tone: Tone, width: float = 160) -> None:
        height = len(text.splitlines()) * LINE + 14
        box = Box(self.columns[party], self.height + height / 2 - 4, width, height)
        self.rectangle(box, f"area {tone}", 6)
        self.text((box.x, box.y), text)
        self.height += height + 8

    def band(self, text: str, tone: Tone) -> None:
        """Draw a remark across all parties."""
        box = Box(WIDTH / 2, self.height + 17, WIDTH - 48, 30)
        self.rectangle(box, f"area {tone}", 15)
        self.text((box.x, box.y), text, f"small bold toned {tone}")
        self.height += 48

    def end(self) -> Drawing:
        """Put the line of each party behind the steps."""
        steps, self.shapes = self.shapes, []
        for x in self.columns:
            self.path("rule", (x, 64), (x, self.height - 4))
        self.shapes += steps
        self.height += 16
        return self


def ask() -> Drawing:
    caller, mailbox, actor = range(3)
    steps = Sequence("How an ask works", ("Caller", "grey"), ("Mailbox", "amber"), ("Actor", "blue"))
    steps.message(caller, mailbox, "`await system.ask(ref, Get)`\nthe message carries a reply ref", "blue")
    steps.work(mailbox, "waits behind\nearlier messages", "amber")
    steps.message(mailbox, actor, "one message at a time", "blue")
    steps.work(actor, "the handler runs", "blue")
    steps.band("Every ask ends, in one of three ways", "grey")
    steps.message(actor, caller, "the reply\n`msg.reply_to.tell(42)`", "green")
    steps.message(actor, caller, "an immediate error,\nif the actor fails or has stopped", "red", dashed=True)
    steps.work(caller, "`TimeoutError`\nif no reply comes", "red")
    return steps.end()


def hand_off() -> Drawing:
    sender, old, new, coordinator = range(4)
    parties: list[tuple[str, Tone]] = [("Each sender", "grey"), ("Old owner", "blue"), ("New owner", "green")]
    steps = Sequence("The hand-off of a shard", *parties, ("Coordinator", "grey"), margin=94)
    steps.message(coordinator, old, "prepare the move")
    steps.work(old, "entities finish\ntheir open work", "blue", 140)
    steps.message(old, coordinator, "ready")
    steps.message(coordinator, sender, "the shard moves")
    steps.work(sender, "holds new\nmessages", "amber", 132)
    steps.message(sender, old, "flush marker")
    steps.work(old, "has all markers,\nstops the entities", "blue", 140)
    steps.message(old, new, "unhandled messages", "blue")
    steps.work(new, "starts the shard", "green", 140)
    steps.message(new, coordinator, "I host it")
    steps.message(coordinator, sender, "the new owner")
    steps.message(sender, new, "held messages", "amber")
    steps.band("The shard never has two owners, and no message is lost", "green")
    return steps.end()


def commit() -> Drawing:
    caller, entity, store = range(3)
    steps = Sequence("A call and its commit", ("Caller", "grey"), ("Entity", "blue"), ("Store", "green"))
    steps.message(caller, entity, "`await account.deposit(10)`", "blue")
    steps.work(entity, "the method changes the state", "blue", 240)
    steps.work(entity, "its reply and messages are held", "amber", 240)
    steps.band("A crash up to here: nothing is stored, and the repeated call runs again", "grey")
    steps.message(entity, store, "state, events, messages,\ntimers and the reply", "blue")
    steps.work(store, "one transaction:\nall or nothing", "green")
    steps.band("A crash from here on: nothing is lost, and the repeated call gets the stored reply", "green")
    steps.message(store, entity, "stored", "green")
    steps.message(entity, caller, "the reply", "green")
    steps.work(entity, "its messages are delivered", "blue", 240)
    return steps.end()


def replay() -> Drawing:
    drawing = Drawing("A workflow continues after a crash, by a replay of its journal", 386)
    for x, name, remark in (
        (122, "First run", "until the node crashes"),
        (360, "Journal", "in the store"),
        (598, "Replay", "from the start, on any node"),
    ):
        drawing.text((x, 36), name, "title")
        drawing.remark((x, 57), remark)
    drawing.rectangle(Box.between(282, 78, 438, 324), "frame dashed green", 12)
    steps = [("reserve", '"seat 14"'), ("charge", '"receipt 7"'), ("ship", '"parcel 3"')]
    for index, (step, result) in enumerate(steps):
        first, entry, again = (Box(x, 121 + index * 80, width, 56) for x, width in ((122, 196), (360, 128), (598, 196)))
        call = f"`await self.{step}()`"
        drawing.box(entry, "green", f"`{result}`")
        if index < len(steps) - 1:
            drawing.box(first, "blue", call, "runs")
            drawing.box(again, "grey", call, "returns the stored result")
            drawing.arrow(first.right(), entry.left(), tone="blue")
            drawing.arrow(entry.right(), again.left(), tone="green")
        else:
            drawing.box(first, "red", call, "is interrupted")
            drawing.box(again, "blue", call, "runs again")
            drawing.arrow(again.left(), entry.right(), tone="blue")
    drawing.remark((360, 353), "A finished step never runs again. An interrupted one does, with the same call id.")
    return drawing
