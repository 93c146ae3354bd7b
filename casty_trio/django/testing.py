"""Runs enqueued work in the tests of a Django project."""

from casty_trio.django._test_node import run_enqueued

__all__ = ["run_enqueued"]
