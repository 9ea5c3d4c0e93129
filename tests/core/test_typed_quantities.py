"""Quantities and GPUs as people type them."""

import math
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from gossamer.core.units import (
    format_bytes,
    format_count,
    format_duration,
    parse_count,
    parse_duration,
    parse_latency,
    parse_rate,
    parse_size,
    write_duration,
    write_rate,
)
from gossamer.errors import ConfigError
from gossamer.lab.plan.hardware import GPUS, parse_gpus
from gossamer.lab.plan.links import changed, network_of
from gossamer.lab.plan.question import PlannedSite
from gossamer.lab.plan.sweep import parse_sweep
from gossamer.recipe.loading import load_recipe, with_changes
from gossamer.sim.network.settings import Network

Parser = Callable[[object], float]
PARSERS = (parse_count, parse_duration, parse_latency, parse_rate, parse_size)
seeded = settings(derandomize=True, max_examples=100, deadline=None, database=None)


@pytest.mark.parametrize(
    ("parse", "value", "texts"),
    [
        (parse_rate, 125e6, "1Gb/s|1 gbps|1Gbit|1 GbE|1 gigabit per second|1,000 Mbps|1 GBit/s"),
        (parse_rate, 12.5e6, "100mbps|100mbit|100\xa0Mbit/s|100 Mbits/sec|12.5MBps|12.5 MByte/s"),
        (parse_rate, 2.0**20, "1MiB/s|8 Mibit/s|1 024 KiB/s|1,048,576 B/s"),
        (parse_rate, 1e3, "8kb/s|8 Kbps|1kB/s|1KB/s|8000 b/s"),
        (parse_duration, 600, "10 minutes|10m|10 Min|600 sec|00:10:00|6e2|6e2s|600.|+600"),
        (parse_duration, 5400, "1h30m|1h 30min|1 hour and 30 minutes|1 hr, 30 mins|1.5H|5_400 s"),
        (parse_duration, 5e-4, "500\xb5s|500 \u03bcs|.5 msec|0.5\u202fms|5E-4 seconds"),
        (parse_size, 80e9, "80GB|80gb|80G|80 gigabytes|80,000 MB"),
        (parse_size, 2.0**30, "1GiB|1Gi|1 gib"),
        (parse_count, 1.4e9, "1.4B|1.4 billion|1.4bn|1,400,000,000|1'400'000'000|1.4b tokens"),
        (parse_count, 989e12, "989T|989 TFLOPS|989 TFLOP/s|0.989 PFLOPS"),
    ],
)
def test_spellings_of_a_quantity_agree(parse: Parser, value: float, texts: str) -> None:
    for text in texts.split("|"):
        assert parse(text) == pytest.approx(value, rel=1e-15), text


@pytest.mark.parametrize(
    ("parse", "texts", "why"),
    [
        (parse_rate, "1gb/s|1GBPS|1GB/S|1G|1 G/s", "ambiguous: write Gbit/s for bits or GB/s"),
        (parse_rate, "100MB|100 Mb", "that is a size; write Mbit/s"),
        (parse_rate, "1,5 Gbit/s", "for a fraction write 1.5"),
        (parse_duration, "0,500s", "for a fraction write 0.500"),
        (parse_duration, "2,355s", "ambiguous.*write 2355 or 2.355"),
        (parse_count, "1.000.000|1.234,5|10 20|1,00,0", "write the number as in"),
        (parse_duration, "1:30", "ambiguous: write 1h30min or 1min30s"),
        (parse_duration, "3M", "minutes or months"),
        (parse_duration, "1h30|30s 1h|1s1s", "each part needs a unit"),
        (parse_latency, "30m", "write ms, or min"),
        (parse_count, "1e999", "not a finite number"),
        (parse_count, "8x7B|10\xb2|", "units: k, M"),
        (parse_rate, "100|1 Gbit/h|5/s", "units: bit/s"),
    ],
)
def test_a_refusal_says_why(parse: Parser, texts: str, why: str) -> None:
    for text in texts.split("|"):
        with pytest.raises(ValueError, match=why):
            parse(text)


_PIECES = "0 1 30 000 1e308 e E . , _ ' - + : / x * s m h d ms M G Gi k b B bit ps per and H100 GB"
_TEXTS = st.lists(
    st.sampled_from([*_PIECES.split(), " ", "\n", "\0", "\u0663", "\u212a"]), max_size=7
)


@seeded
@given(
    st.lists(
        _TEXTS.map("".join) | st.floats() | st.sampled_from([10**400, None, True, []]),
        min_size=10,
        max_size=10,
    )
)
def test_a_parser_returns_a_finite_number_or_one_line(values: list[object]) -> None:
    for value in values:
        for parse in PARSERS:
            try:
                assert math.isfinite(parse(value))
            except ValueError as error:
                (line,) = str(error).splitlines()
                assert " expected" in line or "as a latency" in line
        try:
            site = PlannedSite(gpus=value)
            assert site.num_gpus >= 1 and site.gpu in GPUS.values()
        except ConfigError as error:
            (line,) = str(error).splitlines()
            assert line.startswith("gpus: ")


@seeded
@given(st.floats(-1e12, 1e12), st.floats(0, 1e21))
def test_printed_quantities_are_read_back(seconds: float, large: float) -> None:
    assert parse_duration(write_duration(seconds)) == seconds
    assert parse_rate(write_rate(large)) == large
    assert parse_duration(format_duration(seconds / 2)) == pytest.approx(seconds / 2, rel=0.05)
    assert parse_size(format_bytes(large)) == pytest.approx(large, rel=0.006)
    assert parse_count(format_count(large)) == pytest.approx(large, rel=0.006)


def _recipe_latency(text: str, folder: Path) -> float | None:
    (folder / "r.toml").write_text(f'[method]\nname = "diloco"\n[network]\nlatency = {text}\n')
    return with_changes(load_recipe(folder / "r.toml"), ["seed=1"]).network.latency


def _link_file_latency(text: str, folder: Path) -> float | None:
    (folder / "l.toml").write_text(f"[[network.workers]]\nworker = 0\nlatency = {text}\n")
    return changed(network_of("l.toml", 2, folder), {}).workers[0].latency


@pytest.mark.parametrize(
    "read",
    [
        _recipe_latency,
        _link_file_latency,
        lambda text, _: load_recipe(Path("digits"), [f"network.latency={text}"]).network.latency,
        lambda text, _: parse_sweep("network.latency=" + text.strip('"'))[1][0],
    ],
)
def test_a_latency_that_looks_like_milliseconds_is_kept_with_a_warning(
    read: Callable[[str, Path], float], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert [read(text, tmp_path) for text in ('"30s"', "0.03")] == [30, 0.03]
    assert not caplog.messages
    assert [read(text, tmp_path) for text in ("30", "12.5")] == [30, 12.5]
    assert len(caplog.messages) == 2
    assert 'read as 30 seconds; write "30ms"' in caplog.messages[0]


def test_other_numbers_that_lack_their_unit_are_warned_of(caplog: pytest.LogCaptureFixture) -> None:
    assert Network(latency=30).latency == 30
    PlannedSite(gpus="8xTPU", flops=275, memory=32)
    for message, advice in zip(caplog.messages, ("30ms", "275TFLOPS", "32GB"), strict=True):
        assert advice in message


@pytest.mark.parametrize(
    ("count", "name", "texts"),
    [
        (8, "H100", "8x H100|8 \xd7 NVIDIA H100 SXM|8 h100s|H100 x8|8*H100 80GB HBM3|8X H100 GPUs"),
        (4, "RTX4090", "4x4090|4 x RTX 4090|4\xa04090|4090 x 4|4x NVIDIA GeForce RTX 4090 24GB"),
        (1, "RTX4090", "4090|RTX 4090|4090 24GB"),
        (8, "A100", "8xA100-80GB|8x A100 (80 GB)|8x NVIDIA A100 80GB PCIe|8xA100_80G"),
        (8, "A100-40GB", "8xA100-40GB|8x NVIDIA A100-SXM4-40GB|8xA100-PCIE-40GB"),
        (2, "H100-PCIe", "2x NVIDIA H100 PCIe|2xH100-80GB-PCIe"),
        (2, "V100-16GB", "2x Tesla V100-SXM2-16GB"),
        (8, "MI300X", "8x AMD Instinct MI300X|MI300X x 8"),
        (8, "H100-640GB", "8xH100-640GB"),  # unknown, and not an H100 of another size
        (2, "Own2x4", "2xOwn2x4"),
    ],
)
def test_spellings_of_gpus_agree(count: int, name: str, texts: str) -> None:
    for text in texts.split("|"):
        assert parse_gpus(text) == (count, name), text


@pytest.mark.parametrize(
    ("name", "teraflops", "gigabytes"),
    [
        ("NVIDIA A10G", 70, 24),
        ("A10Gs", 70, 24),
        ("NVIDIA L40", 181, 48),
        ("NVIDIA L40S", 362, 48),
        ("NVIDIA GH200 480GB", 989, 96),
        ("NVIDIA GH200 120GB", 989, 96),
        ("NVIDIA GH200 144G HBM3e", 989, 144),
        ("V100 PCIe", 112, 32),
        ("Tesla V100-PCIE-16GB", 112, 16),
        ("Tesla V100S-PCIE-32GB", 130, 32),
        ("V100s", 125, 32),
    ],
)
def test_variants_of_a_gpu_have_their_own_figures(
    name: str, teraflops: int, gigabytes: int
) -> None:
    gpu = PlannedSite(gpus=f"4x {name}").gpu
    assert (gpu.flops, gpu.memory) == (teraflops * 1e12, gigabytes * 1e9)


def test_each_gpu_is_found_by_its_own_name() -> None:
    assert [parse_gpus(f"3x{name}") for name in GPUS] == [(3, name) for name in GPUS]


@pytest.mark.parametrize("text", ["", "8", "8x", "0xH100", "-1xH100", "2.5xH100", "2x8xH100"])
def test_gpus_without_a_number_and_a_name_are_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="a number and a name such as 8xH100"):
        PlannedSite(gpus=text, flops="1T", memory="1GB")


@pytest.mark.parametrize("name", ["links.TOML", "links.toml.txt", "links"])
def test_a_file_of_links_may_have_any_name(name: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text('[network]\nbandwidth = "8 mbps"\n', encoding="utf-8-sig")
    assert network_of(name, 2, tmp_path).bandwidth == 1e6


def test_a_comma_in_a_link_separates_thousands_or_values() -> None:
    network = network_of("1,000 Mbps, Latency=40 msec", 2)
    assert (network.bandwidth, network.latency) == (125e6, 0.04)
    with pytest.raises(ConfigError, match=r"for a fraction write 1\.5"):
        network_of("1,5Gbit/s,latency=40ms", 2)
