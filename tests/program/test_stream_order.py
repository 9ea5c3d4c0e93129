"""A program's streams on a GPU, checked by PyTorch's sanitizer on the toy device."""

from pathlib import Path

import pytest

from harnesses.sanitized_site import Case, run_sanitized
from harnesses.tiers import scheduled

pytestmark = [pytest.mark.extended, pytest.mark.processes, pytest.mark.usefixtures("warm_python")]

THREE_LEVELS = {"fragments": 2, "codec": "ternary", "codec_down": "ternary"}  # the others have int4
FREQUENT = {"fragments": 2, "outer_learning_rate": 1, "outer_momentum": 0, "merge_every": "auto"}
PAPER = {"fragments": 2, "quorum": 2, "due_steps": 1}
STAYS = ("gossamer.program.engine.proxy.EngineProxy.may_move_state",)
MOVED = {"state_on": "auto", "free_bytes": 1 << 30}
CASES = {
    "default, rejoin, moved": Case(rejoins=True, rounds=8, **MOVED),
    "default, fsdp, moved": Case(settings=THREE_LEVELS, ranks=2, fsdp=True, saves=True, **MOVED),
    "default, host": Case(settings={"fragments": 2}, state_on="host", rounds=8),
    "default, streamed": Case(
        settings=THREE_LEVELS, state_on="auto", free_bytes=11 << 20, saves=True
    ),
    "default, fsdp, partial, streamed": Case(
        settings=FREQUENT, ranks=2, fsdp=True, state_on="auto", slow_link=True, without=STAYS
    ),
    "paper": Case("decoupled_diloco", settings=PAPER),
    "factored_gossip, moved": Case("factored_gossip", inner_steps=2, rounds=3, ranks=2, **MOVED),
    "gasloc, moved": Case("gasloc", inner_steps=2, rounds=3, saves=True, **MOVED),
    "local_mixvr, moved": Case("local_mixvr", inner_steps=2, rounds=3, **MOVED),
}
FURTHER_CASES = {
    "default, two ranks": Case(ranks=2),
    "default, partial, moved": Case(settings=FREQUENT, slow_link=True, saves=True, **MOVED),
    "default, fsdp, partial, moved": Case(
        settings=FREQUENT, ranks=2, fsdp=True, slow_link=True, **MOVED
    ),
    "default, fsdp, host": Case(ranks=2, fsdp=True, state_on="host", rounds=8),
    "paper, moved": Case("decoupled_diloco", settings=PAPER, **MOVED),
    "diloco, fsdp, rejoin": Case("diloco", ranks=2, fsdp=True, rejoins=True, rounds=8),
}


@pytest.mark.standard("rejoin")
@pytest.mark.parametrize("name", [*CASES, *scheduled(*FURTHER_CASES)])
def test_no_streams_race(name: str, tmp_path: Path) -> None:
    case = (CASES | FURTHER_CASES)[name]
    ranks, of_other_site = run_sanitized(tmp_path, case)
    for rank in ranks:
        assert not rank.races, "\n".join(rank.races)
        assert rank.streams > 1 or case.state_on == "host"
        if "moved" in name:
            assert rank.places == ["cpu", "toy"]
        else:
            assert rank.places == ["toy" if case.state_on == "device" else "cpu"]
            assert (rank.loans > 3) == ("streamed" in name)
        assert rank.updates > 1  # the last may be the final average
        assert rank.weights == of_other_site
        if case.state_on == "host":  # later updates are decoded into pinned memory
            # There is a block for one of the two fragments, which one step may both apply.
            assert min(rank.staged[:-1]) < 0.75 < rank.staged[0]
        first_round, _ = rank.steps[0]
        assert first_round > 0 or not case.rejoins


def test_a_missing_wait_is_found(tmp_path: Path) -> None:
    (rank,), _ = run_sanitized(
        tmp_path, Case(without=("gossamer.program.engine.turns.mark_queued",))
    )
    assert any("on stream 0" in race and "program." in race for race in rank.races)


@pytest.mark.parametrize("ranks", [1, 2])
def test_the_loop_waits_for_the_device_twice_in_a_round(ranks: int, tmp_path: Path) -> None:
    found, _ = run_sanitized(tmp_path, Case(settings={"fragments": 2}, ranks=ranks))
    for rank in found:
        assert not rank.races, "\n".join(rank.races)
        assert rank.updates > 1 and rank.waits_by_round()
        for waits, num_rounds in rank.waits_by_round():
            assert len(waits) <= 2 * num_rounds, "\n".join(waits)
