"""The requests that an `Inspector` sends to the path `/$inspection` of a node. Their replies are encoded records.

A client sends a request to its contact. The contact, or the node on which the inspector is used, asks each member for its
part of the reply, and joins the parts.
"""

import zlib
from datetime import datetime
from typing import Annotated, Final, Literal, TypedDict

import msgspec
from msgspec import UNSET, Meta, UnsetType

from casty_trio._base.interfaces.workflow_handle import WorkflowStatus
from casty_trio._stores.workflow_commands import BulkAction, Order, RunCommand, RunQuery, WorkflowAction
from casty_trio._wire.serialization.types.type_names import message
from casty_trio._wire.transport.messages import ShardQuery
from casty_trio.errors import ReplyDecodeError

PATH: Final = "/$inspection"

MAX_ROWS: Final = 100
"""The largest ``limit`` of a request."""

INSPECTION_TIMEOUT: Final = 3.0
"""Seconds that a client waits for its contact to reply to a query. A healthy node replies within one second."""

ACTION_TIMEOUT: Final = 10.0

Limit = Annotated[int, Meta(ge=1, le=MAX_ROWS)]
Position = Annotated[int, Meta(ge=0, le=2**63 - 1)]
RandomKey = Annotated[str, Meta(max_length=64)]

FormState = Literal["new", "started", "done", "in doubt"]
"""The progress of the action of a form. A form that was refused has changed nothing, and is ``new`` again."""


WorkflowProblem = Literal["failing", "hung", "flooded"]


class WorkflowFilters(TypedDict, total=False):
    """The keywords that `Inspector.workflows` describes."""

    status: WorkflowStatus
    problem: WorkflowProblem
    queue: str
    key: str
    prefix: str
    since: datetime
    until: datetime


class _Request(msgspec.Struct, frozen=True, tag=True, tag_field="request"):
    pass


class GetCluster(_Request, frozen=True):
    pass


class GetWorkers(_Request, frozen=True):
    """Asks for the reports of the other worker processes of one web server, so that ``/metrics`` can show them all.

    These are the nodes on ``machine`` whose processes listen at ``host`` and ``port``.
    """

    machine: str
    host: str
    port: int | None


class GetHistory(_Request, frozen=True):
    pass


class GetTop(_Request, frozen=True):
    limit: Limit
    type: str | None


class GetEntity(_Request, frozen=True):
    type: str
    id: str


class GetRunning(_Request, frozen=True):
    type: str
    prefix: str
    after: str
    limit: Limit


class GetTree(_Request, frozen=True):
    node: str | None


class GetNetwork(_Request, frozen=True):
    node: str | None


class GetDeadLetters(_Request, frozen=True):
    limit: Limit


class GetFailedMessages(_Request, frozen=True):
    set_aside: bool
    after: Position
    limit: Limit


class GetStore(_Request, frozen=True):
    pass


class GetWorkflows(_Request, frozen=True):
    query: RunQuery
    before: Position
    limit: Limit


class EncodeStart(_Request, frozen=True):
    """Asks for an `EncodedStart`. It needs no permission, because each client may start workflows."""

    type: str
    json: str


class EncodedStart(msgspec.Struct, frozen=True):
    """The reply to `EncodeStart`.

    Attributes:
        types: the served types of workflows.
        command: the start, without an id and a run id; None if the type is not served, or the JSON does not fit.
        refusal: why the JSON does not fit.
    """

    types: tuple[str, ...] = ()
    command: RunCommand | None = None
    refusal: str = ""


class GetQueues(_Request, frozen=True):
    pass


class GetSchedules(_Request, frozen=True):
    prefix: str
    after: str
    limit: Limit


class CheckSession(_Request, frozen=True):
    """Asks whether a session of the dashboard has ended. With ``ends``, it ends the session first.

    ``started`` is the time of its login.
    """

    key: RandomKey
    started: float
    ends: bool = False


class RecordForm(_Request, frozen=True):
    """Sets the state of a form of the dashboard. The reply is the previous state.

    Without ``needs_store``, the node uses its memory while the store is unavailable.
    """

    key: RandomKey
    state: FormState
    needs_store: bool


class ControlQueue(_Request, frozen=True):
    """Asks to pause or resume the queue ``name``, or to set or reset its limits.

    An unset limit stays, and None means no limit.
    """

    name: str
    method: Literal["pause", "resume", "set_limits", "reset_limits"]
    limit: int | UnsetType | None = UNSET
    limit_per_key: int | UnsetType | None = UNSET


class DeleteQueue(_Request, frozen=True):
    name: str


class ControlSchedule(_Request, frozen=True):
    name: str
    method: Literal["pause", "resume", "delete"]


class TriggerSchedule(_Request, frozen=True):
    """Starts a workflow of a schedule now. The reply is `Triggered`."""

    name: str


class ControlWorkflow(_Request, frozen=True):
    action: WorkflowAction
    type: str
    id: str
    order: Order


class ControlPage(_Request, frozen=True):
    """Asks for an action on one page of a list of workflows; see `Inspector.retry_all`. The reply is `PageControlled`."""

    bulk: BulkAction
    reason: str
    as_of: float | None


class PageControlled(msgspec.Struct, frozen=True):
    """The number of workflows that have got the request, and the request for the next page; None after the last one."""

    count: int
    following: ControlPage | None


class Resolve(_Request, frozen=True):
    number: Position
    retry: bool


class Drain(_Request, frozen=True):
    node: str
    uid: int = 0


class Down(_Request, frozen=True):
    node: str
    uid: int = 0


Query = (
    GetCluster
    | GetWorkers
    | GetHistory
    | GetTop
    | GetEntity
    | GetRunning
    | GetTree
    | GetNetwork
    | GetDeadLetters
    | GetFailedMessages
    | GetStore
    | CheckSession
    | RecordForm
)
SingleAction = Resolve | Drain | Down

JobAction = ControlQueue | ControlSchedule | TriggerSchedule
WorkflowChange = ControlWorkflow | ControlPage | DeleteQueue | JobAction
WorkflowRequest = GetWorkflows | EncodeStart | GetQueues | GetSchedules | WorkflowChange
"""The requests that a node passes to its workflows."""

Action = SingleAction | WorkflowChange
Request = Query | SingleAction | WorkflowRequest


@message("casty_trio.Inspect")
class Inspect(ShardQuery, frozen=True):
    """The message that carries an inspector's encoded request to a node.

    The node replies for the whole cluster, or with ``is_part`` for itself alone. Only nodes may set that flag.

    Like other queries, it becomes no dead letter if it is lost.
    """

    request: bytes
    is_part: bool = False


def ask_for(request: Request, *, is_part: bool = False) -> Inspect:
    """Encode a request as a message. With ``is_part``, the receiver replies for itself alone, and not for the cluster."""
    return Inspect(msgspec.msgpack.encode(request), is_part)


def pack(reply: object) -> bytes:
    """Encode a reply. It is compressed, because reports consist mostly of names and zeros, and a message has a limit."""
    return zlib.compress(msgspec.msgpack.encode(reply), 1)


def unpack[T](reply: bytes, cls: type[T]) -> T:
    """Decode a reply.

    Raises:
        ReplyDecodeError: it comes from a node with another version.
    """
    try:
        return msgspec.msgpack.decode(zlib.decompress(reply), type=cls)
    except (zlib.error, msgspec.MsgspecError) as error:
        raise ReplyDecodeError(f"the reply to an inspection cannot be decoded: {error}") from error
