"""Workflows: a thin layer on entities with methods.

A workflow is an entity whose events are its journal. The program's ``run`` and its steps are its background tasks.
They change nothing themselves: they leave requests, which a method of the entity stores.

| Module | Job |
| --- | --- |
| `workflow` | the base class `Workflow`, `step`, and their options |
| `workflow_type` | reads ``run`` and the steps of a class, and encodes their arguments and results |
| `records` | the stored state, and the entries of the journal |
| `journal` | the entries in memory, and the requests that have no entry yet |
| `replay` | one pass through ``run``: its branches, and the keys of their operations |
| `steps` | the attempts of a step |
| `calls` | the calls of ``run`` to entities and other workflows |
| `context` | ``self.ctx`` |
| `ledger` | the changes of one transaction: entries, waits and messages |
| `host` | the entity: its methods, and when it wakes and sleeps |
| `set_aside` | finds the calls of workflows among the messages that are set aside |
| `results` | answers ``result`` and ``info`` without starting the entity |
| `observation` | metrics and spans |
| `handle` | the side of the caller |
| `service` | the types that a node serves |
| `access` | the methods that nodes and clients share |
"""
