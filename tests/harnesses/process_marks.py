"""The mark `processes`: added where a fixture implies it, and asked for where it is missing."""

import subprocess
from collections.abc import Generator
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Any

import pytest

FIXTURES = {"forge_of_session", "warm_python"}  # whoever uses one of these starts processes
PROGRAMS = ("python", "gossamer", "torchrun")  # libraries run quick ones such as `uname` or `git`
UNMARKED = ("unmarked", "processes")  # a property of a report, which xdist passes on


class ProcessMarks:
    """A pytest plugin that marks tests by their fixtures, and lists unmarked ones at the end.

    A missing mark fails no test: it only makes the quick run slower.
    """

    def __init__(self, config: pytest.Config) -> None:
        self._has_started = False
        self._unmarked: set[str] = set()
        popen = subprocess.Popen.__init__
        start = BaseProcess.start

        def watched_popen(process: Any, args: Any, *more: Any, **options: Any) -> None:
            program = args[0] if isinstance(args, list | tuple) and args else args
            self._has_started |= Path(str(program)).name.startswith(PROGRAMS)
            popen(process, args, *more, **options)

        def watched_start(process: BaseProcess) -> None:
            self._has_started = True
            start(process)

        patches = pytest.MonkeyPatch()
        patches.setattr(subprocess.Popen, "__init__", watched_popen)
        patches.setattr(BaseProcess, "start", watched_start)
        config.add_cleanup(patches.undo)

    def pytest_itemcollected(self, item: pytest.Item) -> None:
        if FIXTURES.intersection(getattr(item, "fixturenames", ())):
            item.add_marker(pytest.mark.processes)

    def pytest_runtest_logstart(self) -> None:
        self._has_started = False

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if self._has_started and item.get_closest_marker("processes") is None:
            report.user_properties.append(UNMARKED)
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if UNMARKED in map(tuple, report.user_properties):
            self._unmarked.add(report.nodeid.partition("[")[0])

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if self._unmarked:
            terminalreporter.section("these tests start processes: add @pytest.mark.processes")
            for test in sorted(self._unmarked):
                terminalreporter.line(test)
