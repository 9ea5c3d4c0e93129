"""The way of a notice from a site to the journal, `status`, the page and Prometheus."""

import asyncio
import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from torch import nn

import gossamer as gm
from gossamer import cli
from gossamer.cluster.coordinator.monitoring.history import CODES_MAX
from gossamer.cluster.coordinator.monitoring.metrics_server import serving_metrics
from gossamer.core.files.metrics_file import MetricsFile
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import MAX_MESSAGE_BYTES, encode
from harnesses.coordinators import running
from harnesses.joining import PATIENCE_S, coordinator
from harnesses.notices import Notices
from harnesses.ports import reserve_address
from harnesses.prometheus import get

METHOD = gm.DiLoCo(inner_steps=2)


def counts(address: str, capsys: pytest.CaptureFixture[str]) -> dict[tuple[int | None, str], int]:
    capsys.readouterr()
    assert cli.run(["status", address, "--json"]) == 0
    rows = [event["fields"] for event in json.loads(capsys.readouterr().out)["problems"]]
    return {(row.get("worker"), row["code"]): row["count"] for row in rows}


def test_two_sites_in_one_process_each_report_their_own_problems(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], notices: Notices
) -> None:
    def site(address: str, worker: int) -> list[str]:
        heard: list[str] = []
        run = gm.join(
            address, method=METHOD, model=nn.Linear(1, 1), worker=worker, folder=tmp_path / "out",
            events=lambda kind, fields: kind == "warning" and heard.append(fields["code"]),
        )  # fmt: skip
        notify(f"early_{worker}", "before the connection" + "." * 100_000)
        with run:
            while not run.over:
                if worker == 1:
                    notify("fan_broken", "the <b>fan", severity="error")
                run.step(1.0 + worker)
        return heard

    with (
        coordinator(tmp_path, METHOD, workers=2, rounds=2, linger_s=PATIENCE_S) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        heard = list(threads.map(site, [address] * 2, range(2)))
        found = {
            key: n for key, n in counts(address, capsys).items() if key[1][:3] in ("ear", "fan")
        }
        assert found == {(0, "early_0"): 1, (1, "early_1"): 1, (1, "fan_broken"): 4}
        cli.run(["status", address])
        line = "error of worker 1 (fan_broken, 4 times): the "
        assert line + "<b>fan" in capsys.readouterr().out
    assert [codes.count("fan_broken") for codes in heard] == [0, 1]
    assert notices.codes.count("fan_broken") == 1
    journal = {event.get("code") for event in MetricsFile(tmp_path / "out/worker-001").read()}
    assert {"early_1", "fan_broken"} <= journal and "early_0" not in journal
    assert cli.run(["report", str(tmp_path / "run.sqlite"), "--out", str(tmp_path / "a.html")]) == 0
    assert line + "&lt;b&gt;fan" in (tmp_path / "a.html").read_text()


def test_a_failed_upload_reaches_a_coordinator_that_was_away(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    size = {"workers": 1, "rounds": 3, "linger_s": PATIENCE_S, "listen": reserve_address()}
    failed, bucket = Event(), tmp_path / "bucket"
    bucket.mkdir()

    def hear(kind: str, fields: dict[str, Any]) -> None:
        if fields.get("code") == "upload_failed":
            failed.set()

    def refuse(*_: object, **__: object) -> None:
        raise OSError("the bucket is gone")

    with ExitStack() as stack:
        with coordinator(tmp_path, METHOD, **size) as address:
            url = f"file://{bucket}/run"
            run = gm.join(address, method=METHOD, model=nn.Linear(1, 1), folder=url, events=hear)
            stack.enter_context(run)
        with monkeypatch.context() as patch:
            patch.setattr("fsspec.implementations.local.LocalFileSystem.put_file", refuse)
            run.step(1.0)
            run.step(1.0)
            assert failed.wait(PATIENCE_S)  # while the loop is in no call of the run
        with coordinator(tmp_path, METHOD, **size):
            while run.step(1.0):
                pass
            assert (0, "upload_failed") in counts(address, capsys)


async def test_the_coordinators_problems_are_bounded_scraped_and_outlive_it(tmp_path: Path) -> None:
    async with running(tmp_path, workers=2) as (it, _):
        for index in [0, 0, *range(CODES_MAX + 7)]:
            await asyncio.to_thread(it.notices.notify, f"code_{index}", "\U0001f525" * 5000)
    target, stop = reserve_address(), asyncio.Event()
    stop.set()
    async with running(tmp_path, workers=2) as (it, _), serving_metrics(it, target, stop):
        assert len(it.history.problems()) == CODES_MAX + 1
        assert len(encode(it.status())) < MAX_MESSAGE_BYTES / 2
        text = await asyncio.to_thread(get, f"http://{target}/metrics")
    for code, count in (("code_0", 3), ("other", 7)):
        assert (
            f'problems_total{{code="{code}",severity="warning",site="coordinator"}} {count}' in text
        )
