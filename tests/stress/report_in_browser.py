"""Opens a report and a live page in headless Chromium: errors, size, and pictures.

    python tests/stress/report_in_browser.py --out /tmp/pages

It simulates 1,000 rounds of 8 workers in about two minutes. While the run goes on, `gossamer
watch` shows it. No page may write an error to the console, ask another server, or be wider than the
screen, and the report must be below 3 MB. A page with the first three faults checks the check.
"""

import argparse
import base64
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import gossamer as gm

RECIPE = """
[task]
name = "least_squares"
[train]
workers = 8
rounds = 1000
batch_size = 1
learning_rate = 0.01
[method]
name = "GlobalM1LocalM2"
inner_steps = 2
[timing]
step_time = "1s"
[network]
bandwidth = "1Mbit/s"
latency = "10ms"
[measure]
every = 10
[[faults.crashes]]
worker = 3
start = "10min"
return_after = "5min"
"""


IS_DRAWN = """
const shown = [...document.querySelectorAll(".plot")].filter(place => place.offsetParent);
return shown.every(place => place.firstChild?.offsetHeight > 50)
    && (window.Bokeh?.documents ?? []).every(figure => figure.is_idle);
"""
CHOICES = 'document.querySelectorAll(".choice input")'
FAULTY = '<img src="http://127.0.0.1:9/x"><p style="width:900px">wide<script>undefined()</script>'
PATIENCE_S = 120.0


def call(url: str, method: str = "POST", /, **body: Any) -> Any:
    """Return the answer to a command of the WebDriver protocol."""
    data = json.dumps(body).encode() if method == "POST" else None
    with urlopen(Request(url, data, method=method)) as answer:
        return json.load(answer)["value"]


@contextmanager
def browser(width: int, *, dark: bool) -> Iterator[str]:
    """Start Chromium, and yield the URL of its session."""
    options = {
        "args": ["--headless=new", "--disable-gpu", "--disable-background-networking"],
        # A window cannot be as narrow as a phone.
        "mobileEmulation": {"deviceMetrics": {"width": width, "height": 2600, "pixelRatio": 1}},
    }
    options["args"] += ["--no-sandbox"] * (os.geteuid() == 0)
    options["args"] += ["--blink-settings=preferredColorScheme=0"] * dark
    logs = {"browser": "ALL", "performance": "ALL"}
    wanted = {"alwaysMatch": {"goog:chromeOptions": options, "goog:loggingPrefs": logs}}
    with subprocess.Popen(["chromedriver"], stdout=subprocess.PIPE, text=True) as driver:
        assert driver.stdout is not None
        started = next(line for line in driver.stdout if "started successfully" in line)
        base = f"http://127.0.0.1:{started.split()[-1].rstrip('.')}"
        try:
            yield f"{base}/session/{call(f'{base}/session', capabilities=wanted)['sessionId']}"
        finally:
            call(f"{base}/shutdown")


def visit(url: str, picture: Path, width: int, *, dark: bool = False) -> tuple[int, int, int]:
    """Save a picture of a page, and draw each of its figures.

    Returns its console errors, its requests to other servers, and the pixels that it is too wide.
    """
    with browser(width, dark=dark) as session:

        def run(script: str) -> Any:
            return call(f"{session}/execute/sync", script=script, args=[])

        def wait_for_figures() -> None:
            due_s = time.monotonic() + PATIENCE_S
            while not run(IS_DRAWN):
                if time.monotonic() > due_s:
                    sys.exit(f"{picture.stem}: its figures are not drawn")
                time.sleep(0.5)

        call(f"{session}/url", url=url)
        wait_for_figures()
        if url.startswith("http"):
            time.sleep(5.0)  # for two updates of a live page
            wait_for_figures()
        picture.write_bytes(base64.b64decode(call(f"{session}/screenshot", "GET")))
        for index in range(run(f"return {CHOICES}.length")):
            run(f"{CHOICES}[{index}]?.click()")
            wait_for_figures()
        excess = run("return document.documentElement.scrollWidth") - width
        console = call(f"{session}/se/log", type="browser")
        network = call(f"{session}/se/log", type="performance")
    errors = [line["message"] for line in console if line["level"] == "SEVERE"]
    events = [json.loads(line["message"])["message"] for line in network]
    asked = [
        e["params"]["request"]["url"] for e in events if e["method"] == "Network.requestWillBeSent"
    ]
    others = [
        u for u in asked if u.startswith("http") and urlsplit(u).netloc != urlsplit(url).netloc
    ]
    found = f"{len(errors)} errors, {len(others)} requests, {excess} px too wide"
    print(f"{picture.stem}, {width} px: {found}", *errors, *others, sep="\n  ", flush=True)
    return len(errors), len(others), excess


def gossamer(*arguments: str, stderr: int | None = None) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "gossamer", *arguments]
    return subprocess.Popen(command, stderr=stderr, text=True)


def told(process: subprocess.Popen[str], start: str) -> str:
    """Return the next line with this start that a process writes to stderr."""
    assert process.stderr is not None
    for line in process.stderr:
        if line.startswith(start):
            return line.strip()
    sys.exit(f"{process.args} has ended without a line that begins with {start!r}")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--out", type=Path, required=True, help="folder for pages and pictures")
    out = arguments.parse_args().out
    if shutil.which("chromedriver") is None:
        sys.exit("needs chromedriver in PATH; on Debian: apt-get install chromium-driver")
    out.mkdir(parents=True, exist_ok=True)
    (out / "recipe.toml").write_text(RECIPE)
    run, page = out / "run", out / "report.html"
    (out / "faulty.html").write_text(FAULTY)
    if not all(visit((out / "faulty.html").resolve().as_uri(), out / "faulty.png", 390)):
        sys.exit("a fault of the faulty page was not found")

    training = gossamer("train", str(out / "recipe.toml"), "--out", str(run))
    while not (run / "metrics.jsonl").exists() and training.poll() is None:
        time.sleep(0.1)
    with gossamer("watch", str(run), stderr=subprocess.PIPE) as watching:
        try:
            url = told(watching, "http")
            faults = [*visit(url, out / "live.png", 1200)]
            print(f"the run {'went on' if training.poll() is None else 'had ended'} meanwhile")
            faults += visit(url, out / "live-phone.png", 390, dark=True)
        finally:
            watching.terminate()
    if training.wait() or gossamer("report", str(run), "--out", str(page)).wait():
        sys.exit("the run or its report has failed")

    faults += visit(page.resolve().as_uri(), out / "desk.png", 1200)
    faults += visit(page.resolve().as_uri(), out / "phone.png", 390, dark=True)
    size = page.stat().st_size / 1e6
    print(f"gossamer {gm.__version__}: {size:.2f} MB for 1,000 rounds of 8 workers")
    sys.exit(any(faults) or size >= 3)


if __name__ == "__main__":
    main()
