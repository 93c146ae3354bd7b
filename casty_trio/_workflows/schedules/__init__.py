"""Schedules: entities whose recurring timer starts workflows.

| Module | Content |
| --- | --- |
| `records` | the stored state of a schedule |
| `declarations` | the rule that chooses between the schedules which different releases declare |
| `schedule_entity` | the entity |
| `service` | serves the entity on a node, and declares the schedules of its classes |
| `access` | ``system.schedules`` |
"""
