import pytest


@pytest.fixture(scope="module", params=["trio"])
def loop_name(request: pytest.FixtureRequest) -> str:
    return str(request.param)
