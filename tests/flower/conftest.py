import logging

import pytest


@pytest.fixture(autouse=True)
def _no_wait_for_more_nodes(monkeypatch):
    monkeypatch.setattr("fedsim.flower.rounds.CONNECTION_WAIT_S", 0.0)


@pytest.fixture
def logged():
    """A function that returns the messages in Flower's log that contain a word; by default, only warnings."""
    records, handler, logger = [], logging.Handler(), logging.getLogger("flwr")
    handler.emit = records.append
    level = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)

    def find(word="", level=logging.WARNING):
        texts = [record.getMessage() for record in records if record.levelno >= level]
        return [text for text in texts if word in text and "fraction_evaluate" not in text]

    yield find
    logger.removeHandler(handler)
    logger.setLevel(level)
