"""Tests of `casty_trio.django`."""
