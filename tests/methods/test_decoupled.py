"""Decoupled DiLoCo: what it reduces to, what it counts, and that nobody waits for the dead."""

from collections import Counter
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from gossamer.comm.mixing.fragments import Schedule
from gossamer.errors import ConfigError
from gossamer.methods import DecoupledDiLoCo, DiLoCo, Method
from gossamer.methods.decoupled_diloco import EMBEDDINGS
from gossamer.sim.compute import Timing
from gossamer.sim.faults.chaos import elastic
from gossamer.sim.faults.settings import BrokenPath, CrashAt, Faults, Outage
from gossamer.sim.network.links import Network, WorkerLink
from gossamer.sim.simulate import SimulationResult
from gossamer.training.layout import ParameterLayout
from gossamer.training.settings import Training
from harnesses.accounts import AccountedDiLoCo
from harnesses.decoupled_runs import mean, run, total, while_training
from harnesses.listeners import Warnings
from harnesses.tiers import by_tier

UNEQUAL = Timing(step_time=1.0, speeds=(1, 1, 0.82, 0.82), jitter=0.1)


def timed(method: Method, **more: Any) -> SimulationResult:
    """Return what `run` does, without numerics: the accounts are the same."""
    return run(method, numerics="none", **more)


def check_conserved(result: SimulationResult, num_fragments: int) -> None:
    """Every token is, per fragment, in one merge, discarded, or not reported yet."""
    counted = sum(total(result, f"{kind}_tokens") for kind in ("merged", "discarded", "pending"))
    assert counted == result.summary["samples"] * num_fragments


def test_with_one_fragment_and_no_delay_it_is_diloco() -> None:
    method = DecoupledDiLoCo(inner_steps=3, quorum=4, fragments=1, due_steps=0, merge="average")
    decoupled, diloco = run(method, rounds=3), run(DiLoCo(inner_steps=3), rounds=3)
    assert torch.equal(decoupled.parameters, diloco.parameters)
    assert float(diloco.parameters.std()) > 0.1
    assert mean(decoupled, "merged_learners") == 4


def test_a_learner_keeps_its_share_of_its_own() -> None:
    """One learner, one merge: Theta is halfway to the learner, who takes it by half."""

    def ended(rate: float, blend: float) -> torch.Tensor:
        method = DecoupledDiLoCo(inner_steps=3, fragments=1, due_steps=0, merge="average",
                                 outer_learning_rate=rate, outer_momentum=0.0)  # fmt: skip
        method = method.model_copy(update={"blend": blend, "waits": True})
        return run(method, workers=1, rounds=1).parameters

    middle, own = ended(0.5, 0.0), ended(1.0, 0.0)
    torch.testing.assert_close(ended(0.5, 0.5), (middle + own) / 2)
    assert float((middle - own).abs().max()) > 1e-3


@given(period=st.integers(1, 40), data=st.data())
def test_each_fragment_is_due_once_in_a_cycle(period: int, data: st.DataObject) -> None:
    schedule = Schedule(data.draw(st.integers(1, period)), period)
    start = data.draw(st.integers(0, 100))
    due = [schedule.due(step) for step in range(start + 1, start + 1 + period)]
    found = sorted(p for p in due if p is not None)
    if start >= 1:
        assert found == list(range(schedule.num_fragments))
    for step in range(1, 3 * period):
        p = schedule.due(step)
        if p is not None:
            assert schedule.steps_since(p, step) == 0
    if schedule.num_fragments == 1:
        assert [step for step in range(1, 3 * period + 1) if schedule.due(step) is not None] == [
            period,
            2 * period,
            3 * period,
        ]
    if schedule.num_fragments == period:
        assert None not in due


@pytest.mark.sampled
@pytest.mark.parametrize("quorum", [4, 1])
def test_in_steady_state_counters_are_h_minus_tau(quorum: int) -> None:
    """They are reset on receipt, tau steps after the merge; the tau steps are discarded."""
    method = DecoupledDiLoCo(inner_steps=24, quorum=quorum, due_steps=2)
    result = timed(method, rounds=4, timing=Timing(step_time=1.0))
    # The first merge of fragments 0..3 is after 24, 6, 12 and 18 steps; all later ones after 22.
    merges = result.summary["records"]["merged_steps"]["count"]
    assert total(result, "merged_steps") == 4 * (24 + 6 + 12 + 18) + (merges - 16) * 22
    assert result.summary["utilization"] == pytest.approx(1.0, abs=0.01)
    check_conserved(result, 4)
    # Discarded: tau steps of 16 samples for every update that was received.
    assert mean(result, "discarded_tokens") == 2 * 16


@pytest.mark.standard
def test_unequal_learners_with_a_quorum_of_all_one_and_one_with_grace() -> None:
    changes: list[dict[str, Any]] = [{"quorum": 4}, {"grace": 0.0}, {}]
    methods = [AccountedDiLoCo(inner_steps=24, fragments=4, **change) for change in changes]
    all_, one, grace = results = [run(method, timing=UNEQUAL, rounds=3) for method in methods]
    assert mean(all_, "merged_learners") == 4
    assert mean(one, "merged_learners") < 1.5
    first_end_s = 3 * 24 * UNEQUAL.step_time / max(UNEQUAL.speeds or (1,))
    merges = Counter(
        (s.fragment, s.version) for s in methods[2].accounts.shares if s.at_s < first_end_s
    )
    assert merges.total() / len(merges) > 3.5
    assert one.summary["utilization"] == 1.0
    assert while_training(grace) == pytest.approx(1.0, abs=3e-3)  # but for the fragments' copies
    assert 0.8 < all_.summary["utilization"] < 0.95
    for method, result in zip(methods, results, strict=True):
        method.accounts.check(result)


@pytest.mark.standard
@pytest.mark.parametrize("syncers", [1, 3])
def test_shards_share_the_fragments(syncers: int) -> None:
    result = timed(DecoupledDiLoCo(inner_steps=8, fragments=4, syncers=syncers), rounds=6)
    assert total(result, "merged_learners") == 4 * (24 + 3)  # three fragments need a last merge
    check_conserved(result, 4)
    senders = {e.sender for e in result.ledger.entries() if e.kind == "update"}
    assert senders == set(range(4, 4 + syncers))


def test_a_dead_learner_delays_no_merge() -> None:
    crash = Faults(crashes=(CrashAt(worker=3, start=40.0),))
    method, timing = DecoupledDiLoCo(inner_steps=24), Timing(step_time=1.0)
    whole, less = timed(method, timing=timing), timed(method, timing=timing, faults=crash)
    merges = [r.summary["records"]["merged_learners"]["count"] for r in (whole, less)]
    assert merges[0] == merges[1]
    assert less.summary["utilization"] == pytest.approx(1.0, abs=0.01)
    assert mean(less, "merged_learners") < mean(whole, "merged_learners") == 4


@pytest.mark.extended
def test_learners_train_on_while_the_syncer_is_away_and_nothing_merged_is_lost() -> None:
    away = Faults(crashes=(CrashAt(worker=4, start=30.5, return_after=40.0),))
    method, timing = DecoupledDiLoCo(inner_steps=24, due_steps=2), Timing(step_time=1.0)
    result = timed(method, timing=timing, faults=away, rounds=8)
    assert result.summary["utilization"] == pytest.approx(1.0, abs=0.01)
    assert result.summary["time_s"] == pytest.approx(192, abs=1)
    check_conserved(result, 4)
    after = timed(method, timing=timing, rounds=8).summary["records"]["merged_learners"]["count"]
    assert result.summary["records"]["merged_learners"]["count"] == pytest.approx(after - 7, abs=1)


def test_a_lost_update_is_repaired_and_no_token_is_merged_twice() -> None:
    cut = Faults(outages=(Outage(worker=0, start=20.0, duration=45.0),))
    result = timed(
        DecoupledDiLoCo(inner_steps=24, fragments=4), timing=Timing(step_time=1.0), faults=cut
    )
    counted = total(result, "merged_tokens") + total(result, "discarded_tokens")
    pending, whole = total(result, "pending_tokens"), result.summary["samples"] * 4
    assert counted <= whole <= counted + pending
    # At the end one merge is on its way, of the H - tau steps of each learner: its tokens are
    # merged, and pending for those who have not heard of it.
    assert counted + pending - whole in (0, 4 * 22 * 16)
    assert result.summary["utilization"] == pytest.approx(1.0, abs=0.01)


def test_an_answer_that_is_late_is_no_answer_to_the_next_pull() -> None:
    """Learner 0's come four steps after their pull: when that is over, and before the next."""
    result = with_a_far_learner(deadline="3s")
    assert mean(result, "merged_learners") == 3
    check_conserved(result, 4)


def test_a_merge_waits_for_as_many_answers_as_the_quorum() -> None:
    assert mean(with_a_far_learner(deadline="30s"), "merged_learners") > 3.5  # the last has fewer


def with_a_far_learner(deadline: str) -> SimulationResult:
    link = WorkerLink(worker=0, latency=2.0)
    far = Network(bandwidth="10Gbit/s", deadline=deadline, workers=(link,))
    method = DecoupledDiLoCo(inner_steps=24, quorum=4, waits=False, due_steps=2)
    return timed(method, timing=Timing(step_time=1.0), network=far)


def test_links_that_need_several_deadlines_for_a_fragment_are_waited_for() -> None:
    slow = Network(bandwidth="1kbit/s", deadline="0.5s")  # 6 s for a fragment
    method = DecoupledDiLoCo(inner_steps=8, fragments=2, due_steps=4)
    result = timed(method, workers=1, rounds=200, network=slow)
    assert total(result, "merged_tokens") > result.summary["samples"] / 2


def test_who_returns_has_a_donor_s_state_and_counts_from_zero() -> None:
    crash = Faults(crashes=(CrashAt(worker=1, start=30.0, return_after=20.0),))
    result = timed(
        DecoupledDiLoCo(inner_steps=24, fragments=4),
        timing=Timing(step_time=1.0),
        faults=crash,
        rounds=6,
    )
    assert 1 in result.workers
    counted = total(result, "merged_tokens") + total(result, "discarded_tokens")
    assert round(counted) <= result.summary["samples"] * 4  # a total is a count times a mean


def test_who_returns_does_not_wait_for_the_update_of_its_donor_s_last_step() -> None:
    """It copies the state after step 8, while the syncer cannot reach it."""
    result = run(
        DecoupledDiLoCo(inner_steps=4, fragments=1, quorum=2, due_steps=1),
        workers=2,
        rounds=5,
        timing=Timing(step_time=1.0),
        network=Network(latency="1ms", deadline="600s", keepalive="100ms"),
        faults=Faults(
            crashes=[CrashAt(worker=1, start=0.5, return_after=5)],
            broken_paths=[BrokenPath(source=2, destination=1, start=7.5, duration=1)],
        ),
    )
    assert [event["round"] for event in result.history if event["kind"] == "joined"] == [2]
    assert result.summary["time_s"] == pytest.approx(5 * 4, abs=0.1)


faults = st.builds(
    Faults,
    crashes=st.lists(
        st.builds(CrashAt, worker=st.integers(1, 4), start=st.floats(1, 60),
                  return_after=st.sampled_from([0.5, 7.0, 40.0])),
        max_size=3,
    ),
    outages=st.lists(
        st.builds(Outage, worker=st.integers(0, 4), start=st.floats(0, 60),
                  duration=st.floats(0.1, 30)),
        max_size=3,
    ),
)  # fmt: skip


@pytest.mark.extended
@settings(max_examples=by_tier(10))
@given(faults=faults, seed=st.integers(0, 1000), quorum=st.sampled_from([1, 2, 4]))
def test_under_any_faults_no_token_counts_twice_and_nothing_hangs(
    faults: Faults, seed: int, quorum: int
) -> None:
    result = run(
        DecoupledDiLoCo(inner_steps=8, fragments=4, quorum=quorum),
        faults=faults,
        seed=seed,
        timing=Timing(step_time=1.0, speeds=(1, 0.9, 1.1, 0.7), jitter=0.2),
        network=Network(bandwidth="1Mbit/s", latency="50ms", failure_probability=0.05,
                        failure_unit="transfer"),
    )  # fmt: skip
    counted = total(result, "merged_tokens") + total(result, "discarded_tokens")
    assert round(counted) <= result.summary["samples"] * 4  # a total is a count times a mean
    assert bool(torch.isfinite(result.parameters[list(result.workers)]).all())
    if not faults.crashes:
        # What is pending may be merged already, where the update is still on its way.
        whole = result.summary["samples"] * 4
        assert counted + total(result, "pending_tokens") >= whole


@pytest.mark.extended
def test_the_same_run_has_the_same_trace() -> None:
    method = DecoupledDiLoCo(inner_steps=8)
    runs = [run(method, timing=UNEQUAL, faults=Faults(chaos=elastic(3e6))) for _ in range(2)]
    assert runs[0].summary["trace_hash"] == runs[1].summary["trace_hash"]
    assert torch.equal(runs[0].parameters, runs[1].parameters)


def test_bytes_are_those_of_the_documented_cost() -> None:
    method = DecoupledDiLoCo(inner_steps=24, quorum=4, codec="int4", codec_down="bf16")
    result = timed(method, rounds=4, timing=Timing(step_time=1.0))
    kinds, layout = result.summary["bytes_by_kind"], result.summary["parameters"]
    assert kinds["report"] == 4 * 24 * 4 * 9
    merges = int(result.summary["records"]["merged_learners"]["count"])
    assert kinds["pull"] == merges * 4 * 9
    cycles = merges / 4
    # Notes are 3 or 5 numbers of 8 bytes; scales of int4 2 bytes for each of 4 fragments.
    assert kinds["update"] == pytest.approx(4 * cycles * (2 * layout + 4 * 40), rel=0.1)
    assert kinds["fragment"] == pytest.approx(4 * cycles * (layout / 2 + 4 * 26), rel=0.1)


@pytest.mark.sampled
@pytest.mark.parametrize("codec", ["bf16", "int4", "int1", "e3m0"])
def test_every_codec_runs_and_all_hold_the_same_bits(codec: str) -> None:
    method = DecoupledDiLoCo(inner_steps=4, quorum=4, fragments=1, due_steps=0, codec=codec,
                             codec_down="bf16")  # fmt: skip
    result = run(method, rounds=3)
    assert float((result.parameters - result.parameters[0]).abs().max()) == 0.0


@pytest.mark.extended
def test_it_runs_without_numerics() -> None:
    result = timed(DecoupledDiLoCo(inner_steps=8, codec="int4"), timing=UNEQUAL, rounds=20)
    assert while_training(result) == pytest.approx(1.0, abs=3e-3)  # but for the fragments' copies
    assert mean(result, "merged_learners") > 3


def test_a_learner_that_diverges_sends_nothing_more() -> None:
    training = Training(learning_rate=0.02, clip_norm=0, optimizer="sgd")
    result = run(DecoupledDiLoCo(inner_steps=8), training=training)
    assert bool(torch.isfinite(result.parameters).all())


@pytest.mark.parametrize(
    ("averaged", "plain"),
    [
        (EMBEDDINGS, {"wte.weight", "wpe.weight"}),
        (("lm_head", "h.0"), {"wte.weight", "h.0.weight"}),
        ((), set()),
    ],
)
def test_embeddings_are_averaged_plainly_whatever_they_are_called(
    averaged: tuple[str, ...], plain: set[str]
) -> None:
    model = nn.ModuleDict({
        "wte": nn.Embedding(5, 4), "wpe": nn.Embedding(3, 4),
        "h": nn.ModuleList([nn.Linear(4, 4, bias=False)]), "lm_head": nn.Linear(4, 5, bias=False),
    })  # fmt: skip
    model["lm_head"].weight = model["wte"].weight
    method = DecoupledDiLoCo(averaged=averaged, fragments=2)
    slots = [slot for part in method.cut(ParameterLayout.of(model)) for slot in part.slots]
    assert {slot.name for slot in slots if method._is_plain(slot)} == plain


def test_settings_that_do_not_fit_are_refused() -> None:
    for wrong, words in (
        ({"quorum": 5}, "quorum: at most 4"),
        ({"syncers": 5}, "syncers: at most 4"),
        ({"due_steps": 8}, "due_steps: at most 7"),
        ({"fragments": 9}, "fragments"),
        ({"codec": "int5"}, "unknown codec"),
        ({"merge": "average", "merge_norm": "row"}, 'merge_norm: needs merge = "rda"'),
        ({"merge": "average", "averaged": ["head*"]}, 'averaged: needs merge = "rda"'),
    ):
        with pytest.raises(ConfigError, match=words):
            run(DecoupledDiLoCo(inner_steps=8, **wrong))


def on_slow_links(fragment_s: float, rounds: int = 150, **more: Any) -> SimulationResult:
    """Run two learners with rounds of 0.4 s and a deadline of 2 s."""
    timing = Timing(step_time=0.1, parameters=fragment_s * 1e6 / 64)
    network = Network(bandwidth="1Mbit/s", latency="1ms", deadline="2s")
    method = DecoupledDiLoCo(inner_steps=4, fragments=1)
    return timed(method, workers=2, rounds=rounds, timing=timing, network=network, **more)


@pytest.mark.extended
@pytest.mark.sampled
@pytest.mark.parametrize("fragment_s", [1.6, 3.2])
def test_an_update_on_its_way_is_not_replaced_by_itself_for_ever(fragment_s: float) -> None:
    """An answer crosses one link, and comes before an update that goes to all on one link."""
    merged = on_slow_links(fragment_s).summary["records"]["merged_tokens"]["count"]
    assert merged >= 60 / (5 * fragment_s)  # three transfers are needed for each


@pytest.mark.extended
def test_a_learner_of_which_nothing_is_merged_says_so_once() -> None:
    cut = Faults(broken_paths=[BrokenPath(source=1, destination=2, start=5, duration=100)])
    for fragment_s, faults, warnings in ((0.01, Faults(), 0), (0.01, cut, 1), (300, Faults(), 2)):
        heard = Warnings()
        on_slow_links(fragment_s, rounds=50, faults=faults, listener=heard)
        advice = [line for line in heard.said if "links cannot carry" in line]
        assert len(advice) == (fragment_s == 300)
        at_end = [line for line in heard.said if "last merge" in line or "an average takes" in line]
        heard.said = [line for line in heard.said if line not in advice + at_end]
        said = [line for line in heard.said if "without a merge from" not in line]
        assert len(said) == warnings
        assert not warnings or "no update of worker 1 was merged" in said[-1]
        # Only where no learner is merged at all is the result spoilt.
        assert len(heard.said) - len(said) == (2 if fragment_s == 300 else 0)
