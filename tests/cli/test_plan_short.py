"""`gossamer plan` for short runs: from steps and their time, and with fewer sites."""

import re
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gossamer.lab.plan import by_steps
from gossamer.lab.plan.data_parallel import fastest_power_sgd
from gossamer.runtime.performance.epoch_factor import Fit
from harnesses.written_commands import understand

JOB = ("plan", "--parameters=8B", "--steps=300", "--step-time=4s", "--gpus=8")
HEADLINE = (*JOB, "--hosts=a,b,c,root@d:22", "--link=1Gbit/s")
DETAILED = ("plan", "--parameters=8B", "--tokens=300M", "--set=step_tokens=1M", "--link=1Gbit/s")
DETAILED += (*["--site=8xH100"] * 4, "--set=step_time=1s", "--method=recommended")


@pytest.fixture(autouse=True)
def _one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("command", "network"):
        monkeypatch.setattr(f"gossamer.cli.plan.{module}.cores_to_fork_on", lambda: 1)


def test_the_answer_is_short_and_ends_with_the_launch(gossamer: Any) -> None:
    *lines, advice, command = gossamer(*HEADLINE).out.splitlines()
    assert len(lines) <= 12 and lines[0].startswith("One machine takes 20.0 min.")
    assert "multiply your epochs by 1.4, and run" in advice
    words = shlex.split(command)
    assert words[:4] == ["gossamer", "launch", "--hosts", "a,b,c,root@d:22"]
    understand(words[1:])


def test_a_slow_disk_lengthens_the_end(gossamer: Any) -> None:
    fast, slow = (gossamer(*HEADLINE, "--json", *more).json for more in ([], ["--disk=250MB/s"]))
    assert slow["time_s"] - fast["time_s"] == pytest.approx(128 - 32, abs=5)
    assert "a data rate expected" in gossamer(*HEADLINE, "--disk=250").err


def test_a_part_of_a_step_does_not_shrink(gossamer: Any) -> None:
    job = (*JOB, "--parameters=100M", "--hosts=4", "--link=400Gbit/s", "--json")
    plan = gossamer(*job, "--divided-step-time=1.75s").json  # 1 s, and 3 s for a whole batch
    assert plan["alone_s"] == pytest.approx(300 * 4)
    assert plan["ddp_s"] == pytest.approx(300 * 1.75)
    assert plan["time_s"] == pytest.approx(300 * 1.75, rel=0.03)
    rounded = gossamer(*job, "--divided-step-time=0.9999999999999999s").json
    assert rounded["time_s"] == pytest.approx(300 * 1, rel=0.05)
    for impossible in "0.9s", "4s":
        assert "from 1 s to just under" in gossamer(*job, f"--divided-step-time={impossible}").err


def test_the_start_and_the_download_are_counted(gossamer: Any) -> None:
    plan = gossamer(*HEADLINE, "--json").json
    assert plan["start_s"] == pytest.approx(17 + 32, abs=1)  # with 32 GB from the disk
    assert plan["download_s"] == pytest.approx(12 + 32 * 8 / 4, abs=1)  # over four links
    assert plan["total_s"] == pytest.approx(plan["start_s"] + plan["time_s"] + plan["download_s"])
    assert "49.2 s for the start, and 1.3 min to fetch" in gossamer(*HEADLINE).out


@pytest.mark.parametrize(
    ("parameters", "link", "transfer_s"),
    [("1M", "1Mbit/s", 32), ("100M", "10Mbit/s", 320 / 8)],
)
def test_a_small_model_comes_over_one_link_and_a_large_one_over_eight(
    gossamer: Any, parameters: str, link: str, transfer_s: float
) -> None:
    job = ("plan", f"--parameters={parameters}", "--steps=300", "--step-time=4s", "--hosts=12")
    plan = gossamer(*job, f"--link={link}", "--json").json
    assert plan["download_s"] == pytest.approx(12 + transfer_s, abs=1)


def test_hosts_with_few_cores_share_them_with_gossamer(gossamer: Any) -> None:
    """In a real run of this job, a quarter of the CPU time was Gossamer's."""
    job = ("plan", "--parameters=23M", "--steps=314", "--step-time=4s", "--hosts=4")
    job += ("--link=10Mbit/s",)
    few, many = (gossamer(*job, f"--cores={cores}", "--json").json for cores in (0.45, 32))
    assert few["alone_s"] == many["alone_s"] == pytest.approx(314 * 4)
    assert (few["start_s"], many["start_s"]) == pytest.approx((40, 17), abs=1)
    assert 1.15 < few["time_s"] / 314 < 1.35
    assert "4 hosts with 0.45 cores each" in gossamer(*job, "--cores=0.45").out
    assert "leave out --gpus or --cores" in gossamer(*job, "--cores=1", "--gpus=1").err
    assert "only for a site that trains on CPUs" in gossamer(*DETAILED, "--site=8xH100:cores=2").err


def test_the_advice_names_each_kind_if_the_factors_differ(gossamer: Any, monkeypatch) -> None:
    monkeypatch.setattr("gossamer.runtime.performance.epoch_factor.FIT", Fit(0.5, 1, 0, 0, 0))
    assert "1.5 (fine-tuning) or 2.0 (from scratch)" in gossamer(*HEADLINE).out


@pytest.mark.extended
def test_both_plans_agree_with_the_measured_headline_job(gossamer: Any) -> None:
    """Four simulated sites take 372 s for `bert_w128`, and about 1.3 times the epochs."""
    short = gossamer(*HEADLINE, "--fine-tuning", "--json").json
    (same,) = short["same_loss"]
    assert short["time_s"] == pytest.approx(372 + 32, rel=0.1)  # with 32 GB for the disk
    assert same["factors"][0] < 1.3 < same["factors"][1]
    assert short["ddp_s"] == pytest.approx(300 * (2 / 3 + 2 * 3 / 4 * 16 * 8), rel=0.01)
    detailed = gossamer(*DETAILED, "--method=decoupled_diloco", "--fine-tuning", "--json").json
    assert detailed["recommended"] == "recommended" and not detailed["stays_alone"]
    assert detailed["preset"]["equal_loss_times_s"] == pytest.approx(same["times_s"])


@pytest.mark.parametrize(("excess", "outcome"), [(0.05, None), (0.8, "unclear"), (2, "sooner")])
def test_fewer_sites_are_named_unless_all_are_clearly_sooner(
    gossamer: Any, monkeypatch: pytest.MonkeyPatch, excess: float, outcome: str | None
) -> None:
    only_with_four = Fit(excess, excess, by_sites=9, by_interval=0, by_size=0)
    monkeypatch.setattr("gossamer.runtime.performance.epoch_factor.FIT", only_with_four)
    links = [f"--link={rate}Gbit/s" for rate in (1, 2, 1, 2)]
    fewer = gossamer(*JOB, "--hosts=4", *links, "--json").json["same_loss"][0]["fewer"]
    assert (fewer and fewer["outcome"]) == outcome
    assert fewer is None or fewer["sites"] == ["gpu2", "gpu4"]
    assert ("With the preset, 2 sites" in gossamer(*DETAILED).out) == bool(outcome)


def test_a_factor_that_holds_for_all_asked_kinds_is_named_once(gossamer: Any) -> None:
    assert "multiply your epochs by 1.1, and" in gossamer(*HEADLINE, "--lora=16").out


def test_an_unknown_factor_is_not_advised(gossamer: Any) -> None:
    out = gossamer(*JOB, "--hosts=2", "--link=1Mbit/s").out
    assert out.count("unknown, as no measured run") == 2 and "multiply" not in out
    assert "gpu1 alone would finish sooner" in out


def test_published_runs_speak_only_for_long_pretraining(gossamer: Any) -> None:
    out = gossamer(*HEADLINE, "--steps=100000").out
    assert "fine-tuning: unknown" in out and "published pretraining runs" in out
    assert "from scratch: 1." in out


def test_ddp_is_advised_only_on_links_that_carry_it(gossamer: Any) -> None:
    assert "prefer it" in gossamer(*JOB, "--hosts=4", "--lora=16", "--link=400Gbit/s").out
    assert "prefer it" not in gossamer(*HEADLINE).out


@pytest.mark.parametrize(
    ("link", "rival"), [("1Gbit/s", "one machine"), ("100Gbit/s", "plain DDP")]
)
def test_an_unknown_factor_breaks_even_with_the_faster_rival(
    gossamer: Any, link: str, rival: str
) -> None:
    out = gossamer(*JOB, "--hosts=4", "--steps=10000", "--fine-tuning", f"--link={link}").out
    (factor,) = re.findall(rf"faster than {rival} if it needs under (\S+) times", out)
    step_s = {"one machine": 4, "plain DDP": 2 / 3 + 24 * 8 / 100}
    site_step_s = step_s[rival] / float(factor)
    assert 1 < site_step_s < 1.1  # a quarter of the batch, and the pauses for merges


def test_torchft_is_named_for_lora_on_a_fast_link(gossamer: Any) -> None:
    assert "torchft" in gossamer(*HEADLINE, "--lora=16").out
    assert "torchft" not in gossamer(*JOB, "--hosts=4", "--lora=16", "--link=200Mbit/s").out
    assert "torchft" not in gossamer(*JOB, "--hosts=4", "--link=400Gbit/s").out


def test_links_without_a_latency_are_named(gossamer: Any) -> None:
    assert "no latency" in gossamer(*JOB, "--hosts=2", "--link=1Gbit/s").out
    assert "no latency" not in gossamer(*JOB, "--hosts=2", "--link=1Gbit/s,latency=5ms").out


@pytest.mark.parametrize("shown", ["2.50s/it", "0.40it/s"])
def test_a_step_time_may_be_copied_from_a_progress_bar(gossamer: Any, shown: str) -> None:
    plan = gossamer(*JOB, "--hosts=2", "--link=1Gbit/s", f"--step-time={shown}", "--json").json
    assert plan["alone_s"] == pytest.approx(300 * 2.5)


def test_a_hostfile_gives_the_gpus_only_if_they_are_equal(gossamer: Any, tmp_path: Path) -> None:
    hostfile = tmp_path / "hosts"
    asked = (*JOB[:-1], f"--hosts={hostfile}", "--link=1Gbit/s")
    hostfile.write_text("a slots=4\nb slots=4\n")
    assert "--nproc-per-node 4" in gossamer(*asked).out
    hostfile.write_text("a slots=8\nb slots=2\n")
    outcome = gossamer(*asked)
    assert outcome.code == 2 and "2 to 8 GPUs" in outcome.err


def test_powersgd_is_advised_where_it_is_the_fastest(gossamer: Any) -> None:
    job = (*JOB, "--hosts=4", "--steps=3000", "--from-scratch")
    near = (*job, "--link=2Gbit/s,latency=1ms")
    rival = gossamer(*near, "--json").json["same_loss"][0]["power_sgd"]
    # A ring sends 1.5 times 16 bits for a value, and the matrices of 8B have sides of about 2.9M.
    step_s = max(1, 2 / 3 + 24 * 8 * 2.9e-3 / 2 + 18e-3)
    assert rival["rank"] == 8
    assert rival["time_s"] == pytest.approx((0.9 + 1.8 / 8) * 3000 * step_s, rel=0.01)
    assert "PowerSGD of rank 8 may be faster" in gossamer(*near).out


@pytest.mark.parametrize(
    "change",
    [
        "--link=2Gbit/s,latency=50ms",
        "--link=200Mbit/s,latency=1ms",
        "--link=800Gbit/s,latency=1ms",  # plain DDP needs no more epochs
        "--link=2Gbit/s,latency=1ms --steps=100000",  # nothing is known of such runs
        "--link=2Gbit/s,latency=1ms --parameters=8B-A1B",  # each expert would need its own factors
    ],
)
def test_powersgd_is_not_advised_elsewhere(gossamer: Any, change: str) -> None:
    job = (*JOB, "--hosts=4", "--steps=3000", "--from-scratch")
    assert "PowerSGD" not in gossamer(*job, *change.split()).out


def test_powersgd_takes_no_time_to_start() -> None:
    def time_s(steps: int) -> float:
        values = {"parameters": "8B", "network": ["1Gbit/s"]}
        question = by_steps.question_by_steps(values, steps=steps, step_s=4, hosts="abcd", gpus=8)
        return fastest_power_sgd(question, "fine-tuning").time_s

    assert time_s(10) == pytest.approx(time_s(1000) / 100)


def test_powersgd_pays_the_latency_of_three_rings_in_a_step() -> None:
    values = {"parameters": "1B", "network": ["800Gbit/s,latency=50ms"]}
    question = by_steps.question_by_steps(values, steps=1000, step_s=4, hosts=list("abcd"), gpus=8)
    rival = fastest_power_sgd(question, "from scratch")
    # The hook reduces the vectors, P and Q in turn, and a ring of four has six hops.
    step_s = 2 / 3 + 3 * 6 * 0.05
    assert rival.time_s == pytest.approx(rival.factor * 1000 * step_s, rel=0.01)


def test_a_hosts_memory_is_that_of_all_its_ranks_and_a_syncer(
    gossamer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    default_run = by_steps.default_run

    def with_known_memory(question: Any) -> Any:
        run = default_run(question)
        return replace(run, rank_host_memory=(20e9, 20e9), syncer=replace(run.syncer, memory=5e9))

    monkeypatch.setattr(by_steps, "default_run", with_known_memory)
    assert f"{8 * 20 + 5} GB more RAM" in gossamer(*JOB, "--hosts=2", "--link=1Gbit/s").out


@pytest.mark.extended
def test_a_gossip_preset_is_named_as_what_it_becomes(gossamer: Any) -> None:
    out = gossamer(*DETAILED, "--method=gasloc-auto").out
    assert "gasloc-auto: an all-reduce of slices" in out


@pytest.mark.parametrize(
    ("asked", "words"),
    [
        (JOB, "--hosts is missing"),
        ((*HEADLINE, "--price=0"), "--price for the detailed one"),
        ((*HEADLINE, "--hosts=a"), "2 to 256 hosts"),
        ((*HEADLINE, "--step-time=0s"), "--step-time"),
        ((*HEADLINE, "--step-time=0it/s"), "--step-time"),
        ((*HEADLINE, "--step-time=soon"), "--step-time"),
    ],
)
def test_mistakes_are_named(gossamer: Any, asked: tuple[str, ...], words: str) -> None:
    outcome = gossamer(*asked)
    assert outcome.code == 2 and words in outcome.err
