"""The shipped alert rules under `promtool test rules`, with one sample a minute."""

import json
import random
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from gossamer.runtime.measure.rising_loss import loss_trend
from harnesses.prometheus import RULES

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool"),
]


def case(alert: str | None, minute: int, **series: object) -> dict[str, Any]:
    """A test that just this alert fires then; a number stands for a constant series."""
    given = []
    for name, values in {"run_active": 1, **series}.items():
        own = ',site="worker-1"' if name.startswith(("site_", "certificate_")) else ""
        own += ',severity="error"' * name.startswith("problem_")
        metric = name if name == "up" else f"gossamer_{name}"
        text = values if isinstance(values, str) else f"{values:f}+0x{minute}"
        given.append({"series": f'{metric}{{job="j",instance="i"{own}}}', "values": text})
    firing = [{"labels": f'{{alertname="Gossamer{alert}"}}', "value": 1}] if alert else []
    query = 'count by (alertname) (ALERTS{alertstate="firing"})'
    check = {"expr": query, "eval_time": f"{minute}m", "exp_samples": firing}
    return {"interval": "1m", "input_series": given, "promql_expr_test": [check]}


def check_cases(cases: list[dict[str, Any]], folder: Path) -> None:
    file = folder / "cases.yml"
    file.write_text(json.dumps({"rule_files": [str(RULES)], "tests": cases}))
    subprocess.run(["promtool", "test", "rules", file], check=True)


def of_losses(losses: list[float]) -> dict[str, float]:
    trend = loss_trend(losses)
    assert trend is not None
    return {f"loss_{name}": value for name, value in trend._asdict().items()}


def test_each_alert_fires_for_its_fault_unless_the_run_has_ended(tmp_path: Path) -> None:
    clock = "0+60x600"
    times = {"spent_seconds": clock, "rounds_completed": 9}
    pace = {"round_duration_seconds": 60, "checkpoint_interval_rounds": 20}
    faults: list[tuple[str, int, int, dict[str, Any]]] = [  # quiet at one minute, firing at another
        ("NoProgress", 5, 9, {"round_age_seconds": clock, "round_duration_seconds": 2}),
        ("NoProgress", 120, 190, {"round_age_seconds": clock, "round_duration_seconds": 3600}),
        ("NoProgress", 120, 190, {"round_age_seconds": clock}),
        ("NoExchange", 11, 14, {"site_exchange_age_seconds": clock, **pace}),
        ("NoCheckpoint", 46, 49, {"site_checkpoint_age_seconds": clock, **pace}),
        ("NoUpload", 71, 74, {"site_upload_age_seconds": clock, **pace}),
        ("SiteLost", 2, 7, {"site_lost": "0 1 1 0 1+0x9"}),
        ("UpdateRejected", 16, 1, {"site_rejection_age_seconds": clock}),
        ("Error", 16, 1, {"problem_age_seconds": clock}),
        ("LowGoodput", 300, 440, {"useful_seconds": "0+57x300 17100+6x300", **times}),
        ("CertificateExpiring", 1, 3, {"certificate_expiry_timestamp_seconds": 14 * 86400 + 120}),
    ]
    cases = [
        case("NoProgress", 30, up="1 1 0+0x30", run_active="1 1 stale"),
        case(None, 30, up="1 1 0+0x30", run_active="1 0 stale"),
    ]
    for alert, quiet, firing, series in faults:
        cases += [case(None, quiet, **series), case(alert, firing, **series)]
        cases.append(case(None, firing, **series, run_active=0))
    check_cases(cases, tmp_path)


def test_a_lasting_rise_of_the_loss_is_told_from_noise(tmp_path: Path) -> None:
    falling = [2 + 3 * 0.8**index for index in range(20)]
    rng = random.Random(0)
    noisy = [rng.gauss(1, 0.2) for _ in range(1000)]
    rising = [
        falling + [3.0] * 3,
        falling + [3.0] * 500,
        falling + [2 + index / 500 for index in range(500)],
        noisy + [4.0] * 3,
    ]
    sound = [falling, falling + [50.0] * 2, [-5.0] * 20, *(noisy[:n] for n in range(8, 1000, 99))]
    cases = [case("LossRising", 0, **of_losses(losses)) for losses in rising]
    cases += [case(None, 0, **of_losses(losses)) for losses in sound]
    check_cases([*cases, case(None, 0, **of_losses(rising[0]), run_active=0)], tmp_path)
