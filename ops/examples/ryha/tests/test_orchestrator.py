import pytest

from orchestrator import app


@pytest.mark.parametrize('path, status', [('/health', '200 OK'), ('/ready', '200 OK'), ('/other', '404 Not Found')])
def test_it_answers_its_probes_and_nothing_else(path, status):
    said = []
    app({'PATH_INFO': path}, lambda status, headers: said.append(status))
    assert said == [status]
