"""`Queue` and ``system.queues``. The store applies the limits and the order; see `_stores.runs.contract`."""
