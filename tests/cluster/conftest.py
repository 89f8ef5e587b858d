"""The shared cluster. A test that uses it has the marks `cluster`, `ray`, `slow` and `needs("g++")`."""

import pytest

from tests.cluster.lab import Lab
from tests.cluster.namespaces import network


@pytest.fixture(scope="package")
def running_lab():
    with network() as net:
        yield Lab(net)


@pytest.fixture
def lab(running_lab):
    yield running_lab
    running_lab.remove_spares()
