"""Notices within a process: printing, repeats and limits."""

import io
import logging
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gossamer.notices import (
    CONSOLE_VARIABLE,
    NOTICES_KEPT,
    TEXTS_SHOWN,
    Channel,
    NoticeRecord,
    details_to,
    notify,
)
from harnesses.notices import Notices


@pytest.mark.parametrize(
    ("level", "printed"),
    [
        (None, "waiting\nerror: 5% \\x1b[2J\n"),
        ("WARNING", "waiting\n5% \\x1b[2J\n"),
        ("ERROR", "5% \\x1b[2J\n"),
    ],
)
def test_a_notice_is_printed_once_with_or_without_a_handler(
    level: str | None, printed: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    logger = logging.RootLogger(level or "WARNING")  # without pytest's handlers
    monkeypatch.setattr("gossamer.notices._log", logger)
    if level:
        logger.addHandler(logging.StreamHandler(sys.stderr))
    notify("wait", "waiting", severity="info")
    notify("loss", "5% \x1b[2J", severity="error")
    assert capsys.readouterr().err == printed


@pytest.mark.parametrize("setup", ["plain", "filter", "level", "disabled", "file only"])
def test_a_launched_programs_logging_neither_hides_nor_doubles_a_notice(
    setup: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture, request: Any
) -> None:
    root, logger = (
        logging.RootLogger("ERROR" if setup == "level" else "WARNING"),
        logging.Logger(""),
    )
    logger.parent, logger.disabled = root, setup == "disabled"
    console, file = logging.StreamHandler(sys.stdout), logging.StreamHandler(io.StringIO())
    console.addFilter(lambda record: setup != "filter")
    root.handlers = [file] if setup == "file only" else [console, file]
    monkeypatch.setattr("gossamer.notices._log", logger)
    monkeypatch.setenv(CONSOLE_VARIABLE, "1")
    notify("plan", "advice", severity="info")
    assert tuple(capsys.readouterr()) == ("", "advice\n")
    assert file.stream.getvalue() == ("" if setup in ("level", "disabled") else "advice\n")

    own = logging.getLogger("gossamer")  # whose level is a wish about Gossamer's lines
    request.addfinalizer(partial(own.setLevel, own.level))
    own.setLevel("ERROR")
    logger.disabled = True
    notify("plan", "advice", severity="info")
    assert not capsys.readouterr().err


def test_a_flood_is_counted_and_a_lasting_problem_is_shown_again(
    notices: Notices, monkeypatch: pytest.MonkeyPatch
) -> None:
    channel, received = Channel(), list[NoticeRecord]()
    with channel.entered(), channel.connected(received.append):
        for index in range(500):
            notify("same", "text")
            notify("varied", f"text {index}")
        channel.flush()
        assert notices.codes == ["same"] + ["varied"] * TEXTS_SHOWN
        assert sum(notice.repeats or 1 for notice in received) == 1000
        monkeypatch.setattr("gossamer.notices.QUIET_S", 0.0)
        notify("same", "text")
    assert notices.texts("same") == ["text"] * 2


def test_a_commands_newest_notices_wait_for_its_worker() -> None:
    received: list[NoticeRecord] = []
    with Channel().entered():
        for index in range(NOTICES_KEPT + 5):
            notify("early", str(index), severity="info")
        with Channel(inherits=True).connected(received.append):
            assert [int(notice.text) for notice in received] == list(range(5, NOTICES_KEPT + 5))


def test_a_foreign_thread_speaks_for_the_only_worker_and_not_for_one_of_two() -> None:
    received: list[NoticeRecord] = []
    with ThreadPoolExecutor(1) as thread, Channel().connected(received.append):
        thread.submit(notify, "alone", "").result()
        with Channel().connected(received.append):
            thread.submit(notify, "unclear", "").result()
    assert [notice.code for notice in received] == ["alone"]


def test_only_details_are_hidden_and_none_is_lost(notices: Notices, tmp_path: Path) -> None:
    channel, received = Channel(), list[NoticeRecord]()
    with channel.entered(), channel.connected(received.append):
        with details_to(tmp_path / "log"):
            for severity in "detail", "info", "warning", "error":
                notify(severity, "text", severity=severity)
        notify("verbose", "text", severity="detail")
        with details_to(tmp_path / "no folder" / "log"):
            notify("unwritten", "text", severity="detail")
    assert notices.codes == ["info", "warning", "error", "verbose", "unwritten"]
    assert (tmp_path / "log").read_text().count(" text\n") == 1
    assert received[0] == NoticeRecord("detail", "text", "info")
