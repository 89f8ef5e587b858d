import os
from pathlib import Path

import pytest

from tests.deploy.images import Images


@pytest.fixture(scope="session")
def images(tmp_path_factory: pytest.TempPathFactory) -> Images:
    """The images, shared by pytest's workers. Set FEDSIM_TEST_IMAGES to a folder to keep them between runs."""
    temporary = tmp_path_factory.getbasetemp()
    shared = temporary.parent if "PYTEST_XDIST_WORKER" in os.environ else temporary
    return Images(Path(os.environ.get("FEDSIM_TEST_IMAGES") or shared / "images").absolute())
