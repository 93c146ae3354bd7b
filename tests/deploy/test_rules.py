"""The alerting rules with their real durations, in promtool."""

from pathlib import Path

import pytest

from tests.deploy.prometheus import DEPLOY, promtool

pytestmark = pytest.mark.servers


def test_promtool_accepts_the_rules() -> None:
    promtool("check", "rules", "--lint-fatal", DEPLOY / "alerts.yaml")


def test_rules_fire_after_their_durations() -> None:
    promtool("test", "rules", Path(__file__).with_name("alerts_test.yaml"))
