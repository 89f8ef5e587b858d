"""A pytest plugin for `--brief`, which shows the progress in one line instead of a dot for each test."""

import pytest


class Brief:
    def __init__(self):
        self.finished = 0

    def pytest_sessionstart(self, session):
        self.session = session

    @pytest.hookimpl(wrapper=True)
    def pytest_report_teststatus(self, report):
        status = yield
        return status if report.failed else (status[0], "", "")

    def pytest_runtest_logfinish(self):
        self.finished += 1
        before, tenths = (10 * count // self.session.testscollected for count in (self.finished - 1, self.finished))
        if tenths > before:
            self.session.config.get_terminal_writer().write(f"{10 * tenths}% ", flush=True)
