"""The bandwidth that a site needs, by runs, against the times that follow from the bytes."""

import pytest

from gossamer.lab.reproduce.bandwidth import (
    DATA_PARALLEL,
    FITTED,
    OF_EXPERIMENTS,
    PARAMETERS,
    PUBLISHED,
    SETTINGS,
    UTILISATIONS,
    Setting,
    System,
    needed_gbit_per_s,
    utilisation,
)


def expected(system: System, setting: Setting, share: float) -> float:
    """Gbit/s, where a step trains for T, and what overlaps nothing is followed by the transfer.

    An all-reduce carries 2 (n - 1) / n values of each site, in and out.
    """
    gbit = PARAMETERS * (16e-9 if system.codec == "bf16" else 4e-9 * (1 + 16 / 4096))
    gbit *= 2 * (setting.sites - 1) / setting.sites / system.inner_steps
    overlapped = 2 / 3 if system == DATA_PARALLEL else system.due_steps / system.turn_steps
    return gbit / (setting.step_time_s * (1 / share - (1 - overlapped)))


@pytest.mark.sampled
@pytest.mark.parametrize(
    "system", [DATA_PARALLEL, *FITTED.values(), *OF_EXPERIMENTS.values()], ids=str
)
def test_runs_need_what_their_bytes_say(system: System) -> None:
    setting = Setting(1.0, 2)
    found = needed_gbit_per_s((system, setting))
    for share, gbit_per_s in zip(UTILISATIONS, found, strict=True):
        assert gbit_per_s == pytest.approx(expected(system, setting, share), rel=0.01)


def test_eight_sites_carry_seven_quarters_of_the_model() -> None:
    setting = Setting(1.0, 8)
    gbit_per_s = expected(DATA_PARALLEL, setting, 0.75)
    assert utilisation(DATA_PARALLEL, setting, gbit_per_s) == pytest.approx(0.75, rel=1e-3)


def test_enough_bandwidth_costs_nothing() -> None:
    for system in (DATA_PARALLEL, FITTED["bf16"], OF_EXPERIMENTS["int4"]):
        assert utilisation(system, Setting(1.0, 2), 8e3) == pytest.approx(1.0, abs=1e-6)


def test_the_published_cells_are_within_15_percent() -> None:
    """All but the last column of data parallel, which is up to twice what the others give."""
    for system, rows in PUBLISHED.items():
        for setting, row in zip(SETTINGS, rows, strict=True):
            for share, published in zip(UTILISATIONS, row, strict=True):
                if system != DATA_PARALLEL or share < 0.99:
                    assert expected(system, setting, share) == pytest.approx(published, rel=0.15)
