"""Shows jobs, workflows, queues and schedules, and carries out the actions of operators on them.

Start with `stored_workflows`.
"""
