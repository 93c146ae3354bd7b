"""Test kit for actors and clusters.

`TestProbe` is an actor that records what it receives.
`TestSystem` runs entities without ports, and moves their time. `simulate` runs whole systems in one thread on a virtual
clock and an in-memory network. `run_plan` does this with a cluster and injects faults. `check_workflow` crashes and
cancels a workflow at every point. See docs/how-to/test-actors.md.
"""

from casty_trio.testing import _faults as faults  # noqa: F401 - a public module
from casty_trio.testing._crashing_system import CrashingSystem as CrashingSystem, ScenarioSystem as ScenarioSystem
from casty_trio.testing._event_loops import virtual_time as virtual_time, wait_all_tasks_blocked as wait_all_tasks_blocked
from casty_trio.testing._failures import (
    ActorFailures as ActorFailures,
    DeadlockError as DeadlockError,
    InvariantError as InvariantError,
    LivelockError as LivelockError,
    NestedSimulationError as NestedSimulationError,
    NodeFailedError as NodeFailedError,
    SimulationTimeoutError as SimulationTimeoutError,
    UnexpectedFailureError as UnexpectedFailureError,
    UnsupportedTrioError as UnsupportedTrioError,
    WorkflowCheckError as WorkflowCheckError,
)
from casty_trio.testing._network import (
    Conditions as Conditions,
    Network as Network,
    NetworkStatistics as NetworkStatistics,
    SimulatedListener as SimulatedListener,
    SimulatedStream as SimulatedStream,
)
from casty_trio.testing._nodes_and_invariants import (
    Ending as Ending,
    Invariant as Invariant,
    Life as Life,
    Nodes as Nodes,
    Observer as Observer,
)
from casty_trio.testing._plan import Knobs as Knobs, Plan as Plan, Swarm as Swarm
from casty_trio.testing._plan_runner import Bench as Bench, Report as Report, Setup as Setup, run_plan as run_plan
from casty_trio.testing._probe import TestProbe as TestProbe
from casty_trio.testing._shrinking import shrink as shrink
from casty_trio.testing._simulation import (
    Clock as Clock,
    NodeProgram as NodeProgram,
    Result as Result,
    SimulatedEnv as SimulatedEnv,
    SimulatedHost as SimulatedHost,
    Simulation as Simulation,
    simulate as simulate,
)
from casty_trio.testing._store_conformance import check_state_store as check_state_store
from casty_trio.testing._system import TestSystem as TestSystem
from casty_trio.testing._workflow_check import check_workflow as check_workflow
