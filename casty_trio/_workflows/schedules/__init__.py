"""Schedules: entities whose recurring timer starts workflows.

Start with `schedule_entity`.
"""
