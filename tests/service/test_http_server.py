"""The web server shares its process with the program that starts it."""

import logging
from contextlib import closing

from fedsim.service.app import create_app
from fedsim.service.http_server import Server


def test_building_the_server_leaves_the_programs_log_open(store, tmp_path):
    path = tmp_path / "program.log"
    with closing(logging.FileHandler(path, mode="w")) as handler:
        Server(create_app(store, None))
        handler.emit(logging.makeLogRecord({"msg": "still open"}))
    assert path.read_text() == "still open\n"
