"""`gossamer plan --hosts ... -- PROGRAM`: its advice, its refusals, and what it leaves behind."""

import json
import shlex
import sys
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.plan.measured import answer_lines, launch_command
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.probe.findings import Finding
from gossamer.lab.plan.measured import (
    Choice,
    choice_of,
    measured_plan,
    measured_question,
    network_around_first,
)
from gossamer.launch.ssh import trial
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.host import code_copy, folders, ports, storage, trials
from gossamer.launch.ssh.options import record_of
from gossamer.runtime.performance.alone import TRIAL_VARIABLE, TimeAlone, Trial
from harnesses.ssh_hosts import put
from harnesses.written_commands import understand

HOSTS = ("a", "b", "c", "d")
FIGURES = Trial(
    parameters=100_000_000,
    is_mostly_frozen=False,
    trains_on_cpu=False,
    steps=1000,
    epochs=2,
    step_times_s=[1.0] * 4,
    elapsed_s=30,
    time_s=1100,
    alone=TimeAlone(4000, 4000),
)
LOOP = """
import sys
import torch
import gossamer as gm

open("output", "w").close()
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = gm.join(model=model, optimizer=optimizer, folder=sys.argv[1])
for _ in run.steps(40):
    loss = model(torch.randn(8, 4)).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    run.step(loss)
"""


def planned(**changes: Any) -> tuple[Any, Choice, list[str]]:
    figures = FIGURES.model_copy(update=changes)
    paths = [Finding(latency_s=0.02, rate=125e6)] * 3
    network = network_around_first(paths, paths, is_relayed=figures.is_relayed, rate=None)
    question = measured_question({"network": network}, figures, HOSTS, gpus=1, cores=8)
    plan = measured_plan(question, figures, starting_s=25)
    choice = choice_of(question, plan, figures)
    return plan, choice, answer_lines(question, plan, figures, choice)


def test_the_measured_times_are_the_plans() -> None:
    plan, choice, lines = planned()
    assert plan.run.time_s - plan.run.ending_s == pytest.approx(1100)
    assert (plan.alone_s, plan.start_s) == (4000, 5 + 25)
    assert choice.hosts == HOSTS and choice.pays and choice.factor
    assert choice.total_s == pytest.approx(plan.total_s + (choice.factor - 1) * 1100, rel=0.01)
    assert lines[-1] == f"Give your program {2 * choice.factor:.3g} epochs in place of 2, and run:"


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({"alone": TimeAlone(1000, 1000)}, "It does not pay"),  # faster than the divided steps
        ({"alone": TimeAlone(1250, 1250)}, "It does not pay"),  # for the further epochs
        ({"alone": TimeAlone(1100, 4400, "it is compiled")}, "unknown, as it is compiled"),
        ({"alone": TimeAlone(0, 0, "own data"), "why_no_factor": "own data"}, "as own data"),
        ({"why_no_factor": "the batch grows"}, "unknown, as the batch grows"),
        ({"steps": 20}, "unknown, as our measured runs"),
        ({"is_relayed": True, "trains_on_cpu": True, "parameters": 10}, "It pays"),
    ],
)
def test_the_verdict(changes: dict[str, Any], verdict: str) -> None:
    *_, lines = planned(**changes)
    assert verdict in lines[-2]


def test_hosts_that_add_little_are_left_out() -> None:
    _, choice, _ = planned(step_times_s=[50, 1, 50, 1], time_s=4000 / 2.04)
    assert choice.hosts == ("b", "d") and choice.pays


def test_two_sites_are_as_close_as_each_is_to_the_first() -> None:
    outbound = [Finding(latency_s=0.01, rate=100.0), Finding(latency_s=0.03, rate=20.0)]
    inbound = [Finding(latency_s=0.01, rate=50.0), Finding(latency_s=0.03, rate=90.0)]
    network = network_around_first(outbound, inbound, is_relayed=False, rate=80.0)
    paths = {(p.source, p.destination): (p.bandwidth, p.latency) for p in network.pairs}
    assert (paths[0, 1], paths[1, 0]) == ((80, 0.01), (50, 0.01))
    assert (paths[1, 2], paths[2, 1]) == ((20, 0.03), (80, 0.03))


def test_the_command_has_the_options_that_still_hold() -> None:
    options = {"hosts": "a,b slots=2,c", "attach": True, "coordinator": "x", "changes": ["k=v"]}
    program = ["python", "my train.py"]
    record = record_of({**options, "words": program}, None)
    sites = nodes_of(record)[1:]

    def words(chosen: Any) -> list[str]:
        split = shlex.split(launch_command(options, record, chosen, program))
        return split[split.index("launch") :]

    rest = ["--set", "k=v", "--", *program]
    assert words(sites)[2:] == ["a,b slots=2,c", "--attach", "--coordinator", "x", *rest]
    assert words(sites[1:])[2:] == ["b slots=2,c", "--attach", *rest]
    understand(words(sites))


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("--hosts 4 -- python t.py", "name them"),
        ("-- python t.py", "name them"),
        ("--hosts localhost -- python t.py", "2 to"),
        ("--hosts localhost,localhost --steps 9 -- python t.py", "--steps does not go"),
        ("--hosts localhost,localhost --disk 9 -- python t.py", "a data rate expected"),
        ("--hosts localhost,localhost python t.py", "needs `--` before it"),
        ("--hosts localhost,localhost --attach", "--attach is for a plan that measures"),
    ],
)
def test_mistakes_are_refused_before_a_login(gossamer: Any, line: str, problem: str) -> None:
    said = gossamer("plan", *line.split()).err
    assert problem in said and "connecting" not in said


def test_a_trial_keeps_out_of_a_programs_own_folder() -> None:
    variables = {"GOSSAMER_FOLDER": "/trial", TRIAL_VARIABLE: "x"}
    assert WorkerEnvironment.of(variables).folder_for("s3://mine") == Path("/trial")


def test_the_next_launch_finds_the_code_of_a_trial_and_nothing_else(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GOSSAMER_HOST_FOLDER", str(tmp_path))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(trials, "_DYING_S", 0)
    project = folders.root() / "p"
    site = project / "plan-1/site-0"
    put(site, {"code/lib/a.py": "", "code/out/checkpoint-5/x": "", "code/log": "", "run/x": ""})
    code_copy.expect(site, ["lib/a.py"])
    trials.discard("p/plan-1")
    later = project / "run-1/site-0"
    (copy,) = code_copy.copies_of_other_runs(later)
    files = [path for path in project.rglob("[!.]*") if path.is_file()]
    assert files == [(later / "code" / copy / "lib/a.py").resolve()]
    assert not storage.survey("p")["runs"]
    storage.remove_unused("p", keeps_newest=False)
    assert not files[0].exists()


@pytest.mark.processes
@pytest.mark.extended
def test_a_loop_is_measured_and_leaves_nothing(
    gossamer: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work = tmp_path / "work"
    put(work, {"train.py": LOOP})
    monkeypatch.chdir(work)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    options = ["--hosts", "localhost,localhost", "--host-folder", str(tmp_path / "hosts")]
    program = ["--", sys.executable, "train.py", str(tmp_path / "own")]
    measure_steps = trial.measure_steps

    def after_the_probe(nodes: list[Node]) -> tuple[Trial, float]:
        assert ports.reserve([nodes[0].record.port]) is None, "another launch can take the port"
        return measure_steps(nodes)

    monkeypatch.setattr(trial, "measure_steps", after_the_probe)
    outcome = gossamer("plan", "--json", *options, *program)
    assert outcome.code == 0, outcome.err
    plan = json.loads(outcome.out)
    assert (plan["measured"]["parameters"], plan["measured"]["steps"]) == (5, 40)
    assert plan["choice"]["pays"] is False
    assert plan["command"].endswith(shlex.join(["launch", *options, *program]))
    left = {path.name for path in tmp_path.rglob("[!.]*") if path.is_file()}
    assert left == {"train.py"}
