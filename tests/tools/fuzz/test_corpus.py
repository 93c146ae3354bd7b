"""Decoders with the stored inputs of the fuzzers (W1, W2, W3)."""

import pytest

from tests.tools.fuzz.targets import TARGETS, corpus, seeds


@pytest.mark.parametrize("target", TARGETS)
def test_decoders_accept_or_refuse_stored_inputs(target: str) -> None:
    inputs = list(corpus(target))
    assert len(inputs) > 20
    for data in inputs:
        TARGETS[target](data)


@pytest.mark.parametrize("target", TARGETS)
def test_decoders_accept_or_refuse_seeds(target: str) -> None:
    inputs = list(seeds(target))
    assert inputs
    for data in [*inputs, b""]:
        TARGETS[target](data)
