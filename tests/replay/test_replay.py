"""Replays from event tapes: the run's bits, for every method, and what may differ from the run."""

import itertools
import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from taped import Taped, tape_simulations
from torch import Tensor

import gossamer
from gossamer import cli
from gossamer.cli.replay import _changed, _simulate
from gossamer.cluster.job import Job
from gossamer.cluster.record import tape
from gossamer.comm.context import Rules
from gossamer.errors import ConfigError, RunFailed
from gossamer.lab.replay.conductor import Replay, ReplayedWorker
from gossamer.lab.replay.faults import TapedRun
from gossamer.lab.replay.tapes import TapedPart, parts_of, read_tapes
from gossamer.methods import METHODS, LocalSGD, build_method
from gossamer.methods.auto_outer import resolve_outer
from gossamer.recipe.loading import build_recipe
from gossamer.recipe.validation import Prepared
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.spec import SharedSettings
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import BrokenPath, CrashAt, Faults, JoinAt, LeaveAt, Partition
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import simulate
from gossamer.training.settings import MUON_MOMENTUM, Training
from harnesses.tiers import scheduled
from harnesses.toy_tasks import Quadratic, TinyMLP

WORKERS, ROUNDS, INNER_STEPS = 3, 5, 2
# Each way in which workers exchange vectors.
HYPERPARAMETERS: dict[str, dict[str, Any]] = {
    "data_parallel": {},
    "diloco": {},
    "factored_gossip": {"mix1": "global", "mix2": "pair"},
    "gasloc": {},
    "local_mixvr": {},
    "streaming_diloco": {},
    "eager_diloco": {},
    "sparseloco": {"overlap": True},
    "sgp": {},
    "ad_psgd": {},
    "a2cid2": {},
    "async_diloco": {},
    "decoupled_diloco": {"fragments": 2, "due_steps": 1},
}
CRASH = CrashAt(worker=1, start=0.25, return_after=0.1)


def job_of(name: str, **training: Any) -> Job:
    method = METHODS[name](**{"inner_steps": INNER_STEPS, **HYPERPARAMETERS.get(name, {})})
    settings = {"workers": WORKERS, "rounds": ROUNDS, "learning_rate": 0.02, **training}
    return Job(
        method=method,
        task=TinyMLP(num_hidden=8),
        training=Training(**settings),
        settings=SharedSettings(seed=3),
    )


def simulated(
    job: Job,
    faults: Faults | None = None,
    speeds: tuple[float, ...] | None = None,
    checkpoint_every: int | None = None,
    **network: Any,
) -> Tensor:
    """Return the workers' parameters at the end."""
    return simulate(
        method=job.method, task=TinyMLP(num_hidden=8), training=job.training, seed=job.seed,
        network=Network(bandwidth="1Mbit/s", latency=0.01, deadline=job.deadline_s, **network),
        faults=faults, timing=Timing(speeds=speeds), checkpoint_every=checkpoint_every,
    ).parameters  # fmt: skip


def replayed(folder: Path, job: Job, until: int | None = None) -> list[ReplayedWorker]:
    return Replay(read_tapes(folder), job, until=until).run()


def stacked(outcomes: list[ReplayedWorker]) -> Tensor:
    return torch.stack([outcome.vectors[0] for outcome in outcomes])


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder where simulations of the test leave their tapes."""
    tape_simulations(monkeypatch, Taped(tmp_path))
    return tmp_path


@pytest.mark.extended
@pytest.mark.parametrize("name", ["diloco", "gasloc", *scheduled("factored_gossip", "local_mixvr")])
def test_a_replay_has_the_bits_of_a_run_that_only_newcomers_finish(name: str, run: Path) -> None:
    job = job_of(name, workers=1, rounds=12)
    job = replace(job, method=job.method.model_copy(update={"codec": "int8"}))
    faults = Faults(joins=[JoinAt(start=0.1, count=2)], leaves=[LeaveAt(worker=0, start=1.5)])
    parameters = simulated(job, faults)
    outcomes = [outcome for outcome in replayed(run, job) if outcome.has_finished]
    assert torch.equal(stacked(outcomes), parameters[1:])


@pytest.mark.extended
def test_a_replay_has_the_bits_of_partial_merges(run: Path) -> None:
    method = resolve_outer(build_method("recommended", {}), 2, 2)
    given = {"task": TinyMLP(512, 512), "training": Training(workers=2, rounds=2)}
    slow = {"network": Network(bandwidth="10kbit/s"), "timing": Timing(step_time=2.0)}
    method = method.model_copy(update={"fragments": 1})
    result = simulate(method=method, **given, **slow)
    job = Job(method=method, settings=SharedSettings(), **given)
    assert "stopwatch" in "".join(path.read_text() for path in run.glob("place-0/*"))
    assert torch.equal(stacked(replayed(run, job)), result.parameters)


@pytest.mark.extended
@pytest.mark.parametrize("name", HYPERPARAMETERS)
def test_a_replay_has_the_runs_bits(name: str, run: Path) -> None:
    """On links that lose messages, with a worker and a syncer that are killed and return."""
    job = job_of(name)
    syncer = CrashAt(worker=WORKERS, start=0.4, return_after=0.1)
    faults = Faults(crashes=(CRASH, syncer) if job.method.num_syncers else (CRASH,))
    parameters = simulated(job, faults, failure_probability=0.05)
    outcomes = replayed(run, job)
    assert all(outcome.has_finished and outcome.differs_at is None for outcome in outcomes)
    assert torch.equal(stacked(outcomes), parameters)


class OneBadBatch(Quadratic):
    def noise_at(self, worker: int, step: int) -> Tensor:
        return super().noise_at(worker, step) + 1e6 * ((worker, step) == (1, 5))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["gasloc", "local_mixvr", "streaming_diloco", "decoupled_diloco"])
def test_a_replay_drops_the_updates_that_the_run_dropped(name: str, run: Path) -> None:
    job = replace(job_of(name, optimizer="sgd", clip_norm=0), task=OneBadBatch())
    job = replace(job, method=METHODS[name](inner_steps=INNER_STEPS))
    result = simulate(method=job.method, task=job.task, training=job.training, seed=job.seed)
    assert any(event["kind"] == "update_rejected" for event in result.history)
    assert torch.equal(stacked(replayed(run, job)), result.parameters)


@pytest.mark.extended
def test_a_replay_averages_the_same_slices_if_all_links_are_slow(run: Path) -> None:
    method = METHODS["gasloc"](inner_steps=INNER_STEPS, merge_every="auto")
    job = replace(job_of("gasloc"), method=method)
    slow = [{"worker": worker, "bandwidth": "1kbit/s"} for worker in range(WORKERS)]
    parameters = simulated(job, workers=slow)
    assert all("slice_times" in path.read_text() for path in run.glob(f"*/{tape.TAPE}"))
    assert torch.equal(stacked(replayed(run, job)), parameters)


def test_a_replay_takes_the_same_steps_behind_a_slow_link(run: Path) -> None:
    method = METHODS["gasloc"](inner_steps=INNER_STEPS, local_steps="by_link")
    job = replace(job_of("gasloc"), method=method)
    parameters = simulated(job, workers=[{"worker": 2, "bandwidth": "10kbit/s"}])
    assert torch.equal(stacked(replayed(run, job)), parameters)


def test_a_replay_sends_the_same_slices_over_a_slow_link(run: Path) -> None:
    method = METHODS["gasloc"](inner_steps=INNER_STEPS, local_steps="by_time")
    job = replace(job_of("gasloc"), method=method)
    parameters = simulated(job, workers=[{"worker": 2, "bandwidth": "10kbit/s"}])
    assert all("degree" in path.read_text() for path in run.glob(f"*/{tape.TAPE}"))
    assert torch.equal(stacked(replayed(run, job)), parameters)


@pytest.mark.extended
@pytest.mark.parametrize("is_early", [False, True])
def test_a_replay_takes_the_means_of_segments_when_the_run_did(
    is_early: bool, run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.comm.all_reduce.segments.SEGMENT_VALUES_MIN", 4)
    job = job_of("diloco")
    with monkeypatch.context() as patch:
        patch.setattr(WorkerContext, "rules", Rules(takes_means_early=is_early))
        parameters = simulated(job)
    assert torch.equal(stacked(replayed(run, job)), parameters)


@pytest.mark.parametrize("name", ["diloco", *scheduled("factored_gossip")])
def test_a_replay_sends_as_far_ahead_as_the_run_did(
    name: str, run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Workers differ in it, and it changes within an average."""
    monkeypatch.setattr("gossamer.comm.all_reduce.segments.SEGMENT_VALUES_MIN", 4)
    job = job_of(name)
    needs = itertools.cycle([0, 0, 0, 1 << 20, 0])
    with monkeypatch.context() as patch:
        patch.setattr(WorkerContext, "rules", Rules(takes_means_early=True))
        patch.setattr("gossamer.runtime.context.WorkerContext.needed_ahead", needs.__next__)
        parameters = simulated(job)
    assert torch.equal(stacked(replayed(run, job)), parameters)


@pytest.mark.parametrize("name", ["async_diloco", "decoupled_diloco"])
def test_large_models_of_releases_that_merged_in_the_event_loop(name: str, run: Path) -> None:
    """Their tapes say that arithmetic was done beside the loop, and have no event of it."""
    job = job_of(name)
    parameters = simulated(job)
    for path in run.glob(f"*/{tape.TAPE}"):
        assert '"beside":false' in path.read_text()
        released = path.read_text().replace('"version":2', '"version":1')
        path.write_text(released.replace('"beside":false', '"beside":true'))
    assert torch.equal(stacked(replayed(run, job)), parameters)


@pytest.mark.extended
def test_a_run_by_tokens_with_a_long_silence_of_its_syncer(run: Path) -> None:
    tokens = WORKERS * ROUNDS * INNER_STEPS * 2 * TinyMLP().units_per_batch
    job = replace(
        job_of("decoupled_diloco", tokens=tokens), settings=SharedSettings(seed=3, deadline_s=0.5)
    )
    away = Faults(crashes=[CrashAt(worker=WORKERS, start=0.4, return_after=1.2)])
    parameters = simulated(job, away)
    outcomes = replayed(run, job)
    assert all(outcome.has_finished and outcome.differs_at is None for outcome in outcomes)
    assert torch.equal(stacked(outcomes), parameters)


def test_a_replay_ends_after_any_round(run: Path) -> None:
    """There the workers are as at the end of a run of so many rounds."""
    job = job_of("diloco", schedule="constant", warmup_steps=0)
    simulated(job)
    short = job_of("diloco", schedule="constant", warmup_steps=0, rounds=2)
    outcomes = replayed(run, job, until=2)
    assert {outcome.completed for outcome in outcomes} == {2}
    assert torch.equal(stacked(outcomes), simulated(short))


def test_a_worker_that_was_told_to_leave_is_replayed_to_its_last_boundary(run: Path) -> None:
    parameters = simulated(job_of("diloco"), Faults(leaves=[LeaveAt(worker=1, start=0.25)]))
    taped = TapedRun(read_tapes(run))
    facts = ("worker 1 begins", "the seed", "shuts down", "after 3 rounds")
    assert any(all(fact in line for fact in facts) for line in taped.happenings())
    left = replayed(run, job_of("diloco"))[1]
    assert (left.completed, left.differs_at) == (3, None)
    assert torch.equal(left.vectors[0], parameters[1])
    assert torch.equal(simulated(job_of("diloco"), taped.without([])), parameters)


def test_a_worker_that_the_others_went_on_without_can_be_replayed(run: Path) -> None:
    """A link fails during the vote on an average: its method ends with an error."""
    training = Training(workers=4, rounds=6)
    task = partial(Quadratic, num_workers=4, num_parameters=30)
    job = Job(
        method=LocalSGD(inner_steps=2),
        task=task(),
        training=training,
        settings=SharedSettings(deadline_s=20),
    )
    parameters = simulate(
        method=job.method, task=task(), training=training,
        network=Network(
            latency=0.1, deadline=20, bandwidth=400,
            workers=[{"worker": 1, "latency": 0.37}, {"worker": 0, "bandwidth": 150}],
        ),
        timing=Timing(speeds=[1, 1.3, 0.9, 1.1]),
        faults=Faults(partitions=[Partition(groups=[[0]], start=2.0612818605037084, duration=4)]),
    ).parameters  # fmt: skip
    assert "OutOfSync" in {part.end for part in read_tapes(run)}
    assert torch.equal(stacked(replayed(run, job)), parameters)


@pytest.mark.extended
def test_learners_that_join_later_are_replayed_as_far_as_a_slow_one_needs_them(run: Path) -> None:
    """Worker 2 comes back in a round after those that are wanted, and is merged from then on."""
    job = job_of("decoupled_diloco", rounds=12)
    crash = CrashAt(worker=2, start=0.9, return_after=0.3)
    simulated(job, Faults(crashes=[crash]), speeds=(1.0, 0.3, 1.0))
    begun = [part.about["round"] for part in read_tapes(run) if part.peer_id == 2]
    assert begun[1] > 4
    outcomes = replayed(run, job, until=4)
    assert [outcome.completed for outcome in outcomes] == [4, 4, 4]
    assert all(outcome.differs_at is None for outcome in outcomes)


def test_rounds_that_are_on_no_tape_are_refused(tmp_path: Path) -> None:
    """The run was begun without tapes, and went on with them from round 12."""
    about = {"start": "checkpoint", "round": 12, "generation": 1}
    part = TapedPart(
        tmp_path, {"place": 0, "role": "worker", "workers": 1, "syncers": 0}, about, None, 0
    )
    with pytest.raises(RunFailed, match="no tape begins before 5 rounds were done"):
        Replay([part], job_of("diloco"), until=5).run()


def test_the_same_course_with_another_learning_rate(run: Path) -> None:
    simulated(job_of("diloco"))
    other = job_of("diloco", learning_rate=0.01)
    outcomes = replayed(run, other)
    assert {outcome.differs_at for outcome in outcomes} == {1}
    assert torch.equal(stacked(outcomes), simulated(other))


def test_another_optimizer_has_its_own_defaults() -> None:
    kept = build_recipe({"method": {"name": "diloco"}}, base=Path.cwd())
    assert _changed(kept, []) == kept
    assert _changed(kept, ["train.optimizer=muon"]).train.momentum == MUON_MOMENTUM


def test_tapes_that_do_not_fit_the_job_are_refused(run: Path) -> None:
    simulated(job_of("diloco"))
    with pytest.raises(RunFailed, match="the tapes do not fit what the workers do here") as caught:
        replayed(run, job_of("gasloc"))
    assert any(note.startswith("worker 0 ") for note in caught.value.__notes__)


def test_keys_are_numbered_anew_when_there_are_many(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tape, "KEYS_MAX", 5)
    parameters = simulated(job_of("diloco"))
    assert '{"keys":0}' in (run / "place-0" / tape.TAPE).read_text()
    assert torch.equal(stacked(replayed(run, job_of("diloco"))), parameters)


def test_the_faults_of_a_run_are_told_and_can_be_left_out(run: Path) -> None:
    cut = BrokenPath(source=0, destination=2, both_ways=True, start=0.65, duration=60)
    simulated(job_of("gasloc", rounds=8), Faults(crashes=[CRASH], broken_paths=[cut]))
    taped = TapedRun(read_tapes(run))
    kill, link = taped.faults
    assert kill.told.startswith("worker 1 is killed in round 2, back after ")
    assert link.told.startswith("transfers between 0 and 2 fail in rounds ")
    assert isinstance(kill.fault, CrashAt) and kill.fault.worker == 1
    assert taped.without([1]) == Faults(broken_paths=[link.fault])
    assert taped.without([1, 2]) == Faults()
    assert taped.happenings()[0] == (
        "worker 0 begins with the parameters of the seed, and finishes after 8 rounds"
    )


def test_a_syncer_dies_where_it_died_and_others_join_where_they_joined(run: Path) -> None:
    crash = CrashAt(worker=WORKERS, start=1.0, return_after=0.1)
    simulated(
        job_of("decoupled_diloco", rounds=10), Faults(crashes=[crash], joins=[JoinAt(start=0.6)])
    )
    faults = TapedRun(read_tapes(run)).without([])
    assert faults.crashes[0].start == pytest.approx(crash.start, abs=0.2)
    assert faults.joins[0].start == pytest.approx(0.7, abs=0.2)


def test_a_worker_is_not_away_for_as_long_as_the_whole_run_was_stopped(run: Path) -> None:
    """It was killed two rounds before the others, and all came back an hour later."""
    crashes = [CrashAt(worker=w, start=0.45 + 0.5 * (w != 1), return_after=3600) for w in range(3)]
    simulated(job_of("diloco", rounds=10), Faults(crashes=crashes), checkpoint_every=1)
    taped = TapedRun(read_tapes(run))
    assert all(", back after 3" in fault.told for fault in taped.faults)
    away_s = {crash.worker: crash.return_after for crash in taped.without([]).crashes}
    round_s = taped.round_s
    assert [away_s[0], away_s[2]] == pytest.approx([round_s, round_s], abs=0.1)
    assert away_s[1] == pytest.approx(round_s + 0.6, abs=0.2)


def test_workers_that_are_killed_in_a_simulation_have_checkpoints_as_in_the_run(
    run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where the others were killed too, the run goes on from them."""
    simulated(job_of("diloco"), Faults(crashes=[CRASH]))
    taped, every = TapedRun(read_tapes(run)), list[int | None]()

    def train(prepared: Prepared, folder: RunFolder, **more: Any) -> None:
        every.append(prepared.recipe.run.checkpoint_every)
        folder.close()

    monkeypatch.setattr("gossamer.cli.train.train_and_report", train)
    kept = build_recipe({"method": {"name": "diloco"}}, base=Path.cwd())
    for number, without in enumerate(([], [1])):
        _simulate(kept, taped, [], without, run / f"again-{number}", json=False)
    assert every == [1, None]


def test_of_loops_of_the_users_own_the_course_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    configuration = {"task": {"name": "own"}}
    tape_simulations(monkeypatch, Taped(tmp_path, configuration))
    simulated(job_of("diloco"), Faults(crashes=[CRASH]))
    assert cli.run(["replay", str(tmp_path)]) == 0
    told = capsys.readouterr()
    assert "worker 1 joins at round 3 with the state of worker " in told.out
    assert "fault 1: worker 1 is killed in round 2, back after " in told.out
    assert "only the events are shown" in told.err
    assert cli.run(["replay", str(tmp_path), "--until", "2"]) == 2
    assert "loops of their own" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("count", "advice"),
    [(-1, "replay it with gossamer 0.99.0"), (1, "none can replay the other")],
    ids=["whole", "resumed"],
)
def test_of_another_releases_run_the_course_is_told(
    count: int, advice: str, run: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    simulated(job_of("diloco"), Faults(crashes=[CRASH]))
    for path in run.glob(f"*/{tape.TAPE}"):
        path.write_text(path.read_text().replace(f'"{gossamer.__version__}"', '"0.99.0"', count))
    assert cli.run(["replay", str(run)]) == 0
    told = capsys.readouterr()
    assert "fault 1: worker 1 is killed in round 2, back after " in told.out
    assert advice in " ".join(told.err.split())
    assert cli.run(["replay", str(run), "--until", "2"]) == 2
    assert advice in " ".join(capsys.readouterr().err.split())


def test_a_tape_goes_on_after_a_torn_line(run: Path) -> None:
    simulated(job_of("diloco"), Faults(crashes=[CRASH]))
    path = run / "place-1" / tape.TAPE
    killed, back = parts_of(path)
    assert (killed.end, back.end) == (None, tape.FINISHED)
    for line in path.read_text().splitlines():
        json.loads(line)


def test_what_cannot_be_replayed_is_refused(run: Path) -> None:
    with pytest.raises(ConfigError, match="has no event tapes"):
        read_tapes(run)
    simulated(job_of("local_sgd", rounds=1))
    path = run / "place-0" / tape.TAPE
    path.write_text(path.read_text().replace('"version":2', '"version":99'))
    with pytest.raises(ConfigError, match=r"another version of gossamer \(tape 99, here 2\)"):
        read_tapes(run)
