"""A launcher's console shows one host's program, and any other line once."""

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from gossamer.launch.local.console import LocalConsole
from gossamer.launch.processes.repeats import FORM_KEPT_S, WAIT_S, RepeatFilter
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.console import Console
from gossamer.launch.ssh.host_list import parse_hosts
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import DETAILS_VARIABLE, details_to
from harnesses.ssh_hosts import ACTIVATE, missing, put, ssh_hosts

TRAIN = """
import os, time, warnings, torch, gossamer as gm

torch.manual_seed(0)
print("loading the data")
warnings.warn("an old option")
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
run = gm.join(model=model, optimizer=optimizer)
loader = run.prepare(torch.utils.data.DataLoader(torch.randn(360, 4), 4))
for epoch in run.epochs(1):
    for batch in loader:
        optimizer.zero_grad()
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        run.step(loss)
    with run.busy("evaluation", at_most="10min"):
        print("held-out loss", loss.item())
if os.environ["MY_HOST"] == "gpu3":
    print("this disk is slow")
"""


@pytest.fixture
def nodes() -> Iterator[list[Node]]:
    """The coordinator, and the sites on a, b and c, of which the last was added."""
    record = HostsRecord(directory=Path(), hosts=parse_hosts("a,b,c"), indices=[0, 1, 9])
    with details_to(Path(os.devnull)):
        yield nodes_of(record)


def shown(nodes: list[Node], output: str, capsys: pytest.CaptureFixture[str]) -> list[str]:
    """Return the console for lines that begin with the number of their node."""
    console = Console(nodes)
    for line in output.strip().split("\n"):
        number = int(line.lstrip()[0])
        console.show(nodes[number], [line.lstrip()[2:]], leads=number < 2)
    console.close()
    return capsys.readouterr().out.splitlines()


def test_like_lines_are_the_leads_even_if_it_comes_last(nodes: list[Node], capsys) -> None:
    output = """
        2 {'loss': '3.485', 'rate': '0.0017'}
        3 {'loss': '3.44', 'rate': '1e-05'}
        2 [2027-01-04 16:26:26,587] [WARNING] no GPU
        2 /b/site-1/train.py:7: UserWarning: old
        1 {'loss': '3.439', 'rate': '0.0017'}
        1 [2027-01-04 16:26:27,001] [WARNING] no GPU
        1  0%|  | 0/200 [00:00<?, ?it/s]/a/site-0/train.py:7: UserWarning: old
        1 Writing: 0it [00:00, ?it/s]
        1 Writing: 0it [00:00, ?it/s]
        1  25%|█▌  | 50/200 [00:13<00:39,  3.79it/s]
        2  44%|██▍ | 89/200 [00:29<00:29,  1.2s/it]
        0 2027-01-04 16:27:00 warning: worker 1 is slow
        1 warning: worker 1 is slow
        3 warning: worker 1 is slow
    """
    *of_program, warning = shown(nodes, output, capsys)
    assert [line[:4] for line in of_program] == ["a | "] * 5
    assert warning == "16:27:00 warning: b is slow"


def test_errors_and_lines_of_one_host_are_never_hidden(nodes: list[Node], capsys) -> None:
    output = """
        1 loss 1.5
        1 warning: 9 GB are free
        1 OSError: no data
        2 loss nan
        2 OSError: no data
        3 warning: 1 GB are free
        2 worker 1 is fetching the weights
        3 worker 9 is fetching the weights
    """
    assert shown(nodes, output, capsys)[3:] == [
        "b | loss nan",
        "b | OSError: no data",
        "c | warning: 1 GB are free",
        "b | b is fetching the weights",
        "c | c is fetching the weights",
    ]


@pytest.mark.parametrize(
    "trouble", ["Error loading shard", "failed to read shard", "Exception in worker"]
)
def test_a_trouble_is_not_hidden_by_one_with_other_numbers(nodes: list[Node], capsys, trouble: str):
    assert len(shown(nodes, f"1 {trouble} 3\n2 {trouble} 17", capsys)) == 2


def test_a_warnings_source_line_is_shown_only_with_it(nodes: list[Node], capsys) -> None:
    again = " 50%|# | 1/2 [00:01<00:01, 1.0it/s]/a/train.py:7: UserWarning: old"
    warnings = [(2, again), (1, again), (1, again), (3, "b.py:1: UserWarning: new"), (2, again)]
    output = "\n".join(f"{n} {text}\n{n}   warnings.warn(" for n, text in warnings)
    assert shown(nodes, output, capsys) == [
        f"a | {again}",
        "a |   warnings.warn(",
        "c | b.py:1: UserWarning: new",
        "c |   warnings.warn(",
    ]


def test_a_hosts_own_repeats_stay_and_verbose_shows_all(nodes: list[Node], capsys) -> None:
    output = "1 saving\n2 saving\n2 saving\n1 saving"
    assert shown(nodes, output, capsys) == ["a | saving"] * 2
    with details_to(None):
        assert len(shown(nodes, output, capsys)) == 4


def test_an_old_line_does_not_stand_for_another_hosts_new_one() -> None:
    repeats = RepeatFilter[str]()
    repeats.add("a", "skipped batch 3", 0, leads=True)
    repeats.add("b", "skipped batch 17", FORM_KEPT_S, leads=False)
    assert repeats.due(FORM_KEPT_S + 1) == []
    assert repeats.due(FORM_KEPT_S + WAIT_S) == [("b", "skipped batch 17")]


def test_the_lines_of_a_host_that_is_far_ahead_stand_for_the_leads() -> None:
    repeats = RepeatFilter[str]()
    lines = []
    for now_s, host, step in [(0, "b", 1), (10, "b", 2), (20, "a", 1), (30, "b", 3), (40, "a", 2)]:
        lines += repeats.add(host, f"step {step}: loss {now_s}", now_s, leads=host == "a")
        lines += repeats.due(now_s + WAIT_S)
    lines += repeats.add("a", "step 3: loss 50", 50, leads=True)
    assert [(host, line[:6]) for host, line in lines] == [
        ("b", "step 1"),
        ("b", "step 2"),
        ("b", "step 3"),
    ]


@pytest.mark.parametrize("hides_repeats", [True, False])
def test_a_local_launch_shows_like_lines_once_and_whole_tracebacks(
    hides_repeats: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    console: list[str] = []
    monkeypatch.setenv(DETAILS_VARIABLE, os.devnull)
    lines = LocalConsole(Mock(is_live=hides_repeats, forward=console.append), str)
    output = [(1, "loss 2.1"), (0, "loss 2.3"), (1, "a slow disk"), (0, "  File"), (1, "  File")]
    for site, line in output:
        lines.on_line(site, line, leads=site == 0, is_traceback="File" in line)
    lines.show_due(wait_s=0)
    expected = output[hides_repeats:]
    assert sorted(console) == sorted(f"{site} | {line}" for site, line in expected)


def test_lines_from_before_a_resume_are_few_and_marked(nodes: list[Node], capsys) -> None:
    console = Console(nodes)
    console.show_earlier(nodes[0], ["step 1", "step 2"], has_failed=False)
    console.show_earlier(nodes[1], ["loss 2", "warning: slow", "loss 1"], has_failed=False)
    console.show_earlier(nodes[2], ["no such file"], has_failed=True)
    assert capsys.readouterr().out.splitlines() == [
        "(earlier) step 2",
        "(earlier) a | warning: slow",
        "(earlier) b | no such file",
    ]


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.scheduled
def test_no_line_appears_twice_in_a_healthy_run_on_three_hosts(tmp_path: Path) -> None:
    if reason := missing():
        pytest.skip(reason)
    with ssh_hosts(tmp_path) as hosts:
        put(hosts.work, {"train.py": TRAIN})
        options = ["--hosts=gpu1,gpu2,gpu3", "--out=run", "--set=network.deadline=10min", *ACTIVATE]
        output = hosts.gossamer("launch", *options, "--", "python", "train.py").output()
    # A slow machine may remind of a wait, with a later time.
    texts = Counter(line.rpartition(" | ")[2] for line in output.splitlines())
    assert [text for text, count in texts.items() if count > 1] == []
    assert output.count("loading the data") == output.count("UserWarning: an old option") == 1
    assert "gpu3 | this disk is slow" in output
    assert "loading the data" in (hosts.work / "run/site-2/console.log").read_text()
