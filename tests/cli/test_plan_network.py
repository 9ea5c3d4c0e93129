"""What `gossamer plan` says of distance, of the limits that a probe found, and of a relay."""

from pathlib import Path
from typing import Any

ASKED = ("plan", "--parameters", "60M", "--tokens", "1B", "--method", "streaming_diloco")
TWO = ("--site", "8xH100:name=Oslo", "--site", "8xH100:name=Lima")


def test_distance_is_named_where_it_costs(gossamer: Any) -> None:
    unknown = gossamer(*ASKED, *TWO, "--link", "1Gbit/s")
    assert "Distance" not in unknown.out and "no distance: add latency=" in unknown.err
    near = gossamer(*ASKED, *TWO, "--link", "1Gbit/s,latency=0.1ms")
    assert "Distance" not in near.out and "Lost" not in near.out and "no distance" not in near.err
    far = (*ASKED, *TWO, "--link", "1Gbit/s", "--set", "network.latency=100ms")
    (row,) = gossamer(*far, "--json").json["rows"]
    out = gossamer(*far).out
    assert f"Distance costs {row['distance_share']:.0%} of the time with streaming_diloco" in out
    assert "between Oslo and Lima" in out and "`gossamer probe` measures that" in out


def test_the_limit_that_a_probe_found_is_named(gossamer: Any, tmp_path: Path) -> None:
    file = tmp_path / "links.toml"
    file.write_text(
        '[[network.pairs]]\nsource = 0\ndestination = 1\nbandwidth = "20Mbit/s"\n'
        'latency = "50ms"\nstartup = "300ms"\nlimit = "loss"\n'
    )
    out = gossamer(*ASKED, *TWO, "--link", str(file)).out
    assert "Limited by lost packets, so that a faster link would not help: Oslo and Lima." in out
    assert "not counted" not in out


def test_a_relay_from_options_and_from_a_file(gossamer: Any, tmp_path: Path) -> None:
    file = tmp_path / "plan.toml"
    closed = '[[sites]]\ngpus = "8xH100"\ninbound = false\n'
    file.write_text(
        f'network = "50Mbit/s"\nrelay = "Oslo"\n[[sites]]\ngpus = "8xH100"\nname = "Oslo"\n'
        f"{closed}{closed}"
    )
    content = gossamer(*ASKED, "--file", str(file), "--json").json
    assert content["relayed"] == [[1, 2], [2, 1]]
    sites = (*TWO[:2], *["--site", "8xH100:inbound=false"] * 2)
    out = gossamer(*ASKED, *sites, "--link", "50Mbit/s", "--relay", "Oslo").out
    share = content["rows"][0]["relay_share"]
    assert share > 0.3
    assert f"Relayed through Oslo: site 1 and site 2. That costs {share:.0%} of the time" in out
    unused = gossamer(*ASKED, *TWO, "--link", "50Mbit/s", "--relay", "Oslo")
    assert "Nothing is relayed" in unused.out
