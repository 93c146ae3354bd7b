"""`Queue` and `QueueInfo`. The store applies the limits and the order; see `_stores.runs.contract`."""
