"""Helpers that the tests of several layers use, with their own tests."""
