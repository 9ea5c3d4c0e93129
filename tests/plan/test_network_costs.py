"""Plans with unequal directions, distance and a relay, against calculations by hand."""

import math
from typing import Any

import pytest

from gossamer.cluster.transport.growth import CONNECTIONS_MAX
from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import estimate
from gossamer.lab.plan.links import network_of_pairs, scaled
from gossamer.lab.plan.network_costs import causes_in, largest_loss_risk, share_of
from gossamer.lab.plan.question import Question, build_question
from gossamer.sim.network.paths import tolerated_loss

MODEL_BYTES = 120e6  # 60M values in bf16
STEP_S = 0.01


def question(*inbound: bool, **changes: Any) -> Question:
    sites = [{"gpus": "8xH100", "name": f"s{i}", "inbound": way} for i, way in enumerate(inbound)]
    asked = {"parameters": "60M", "tokens": "1B", "sites": sites, "network": "10MB/s"}
    return build_question({**asked, "inner_steps": 1, "step_time": STEP_S, **changes})


def exchange_s(asked: Question, method: str = "diloco") -> float:
    """Return the seconds of a round that the network takes."""
    found = estimate(asked, method)
    return found.round_s * (1 - found.pause_share) - STEP_S * asked.inner_steps


def probed(**known: Any) -> dict[str, Any]:
    """Return the table of a probe of three sites, of which 1 and 2 are relayed by 0."""
    rates = [[0, 10e6, 10e6], [10e6, 0, 5e6], [10e6, 5e6, 0]]
    network = network_of_pairs(rates, relayed={(1, 2), (2, 1)}, **known)
    return network.model_dump(exclude_unset=True, context={"units": True})


@pytest.mark.parametrize(
    ("network", "rate"),
    [
        ("upload=2MB/s,download=10MB/s", 2e6),
        ("10MB/s,download=4MB/s", 4e6),
        (["10MB/s", {"upload": "3MB/s", "download": "20MB/s"}], 3e6),
        (["upload=20MB/s,download=5MB/s", "upload=5MB/s,download=20MB/s"], 5e6),
    ],
)
def test_the_slower_direction_decides_a_round(network: Any, rate: float) -> None:
    found = exchange_s(question(True, True, network=network))
    assert found == pytest.approx(MODEL_BYTES / rate, rel=1e-3)


def test_distance_costs_round_trips_and_slow_start() -> None:
    asked = question(True, True, network="10MB/s,latency=100ms")
    slow_start = math.log2(10e6 * 0.2 / 14_600) - 1
    # Two sites need one phase: their contributions and their votes each travel one way.
    lost_s = 0.2 * slow_start + 2 * 0.1
    assert exchange_s(asked) == pytest.approx(12 + lost_s, rel=1e-3)
    found = estimate(asked, "diloco")
    assert causes_in(asked) == ["distance"]
    assert share_of((asked, found, "distance")) == pytest.approx(lost_s / found.round_s, rel=0.01)


def test_windows_limit_a_fast_line_and_more_ranks_have_more_of_them() -> None:
    def rate(gpus: str) -> float:
        sites = [{"gpus": gpus}, {"gpus": "8xH100"}]
        network = "100Gbit/s,latency=100ms"
        return 2 * 70e9 / exchange_s(question(sites=sites, network=network, parameters="70B"))

    assert rate("1xH100") == pytest.approx(CONNECTIONS_MAX * (4 << 20) / 0.2, rel=0.05)
    assert rate("2xH100") > 1.7 * rate("1xH100")


def test_the_tolerated_loss_is_that_of_the_table_in_rfc_8312() -> None:
    for window, loss in ((8.3, 2e-2), (833.3, 1.4e-5), (83_333.3, 2.9e-8)):
        assert tolerated_loss(4 * window * 1460 / 0.1, 4, 0.1) == pytest.approx(loss, rel=0.05)


def test_only_paths_that_no_probe_has_judged_are_at_risk() -> None:
    latencies = [[0, 0.01, 0.05], [0.01, 0, 0.06], [0.05, 0.06, 0]]
    risk = largest_loss_risk(question(True, True, True, network=probed(latencies=latencies)))
    assert risk is not None and (risk.source, risk.destination, risk.round_trip_s) == (0, 2, 0.1)
    judged = probed(latencies=latencies, limits=[["rate"] * 3] * 3)
    assert largest_loss_risk(question(True, True, True, network=judged)) is None


# Each of three sites sends a third of the model to each other one, twice.
@pytest.mark.extended
@pytest.mark.parametrize(
    ("inbound", "changes", "seconds"),
    [
        ((True, True, False), {"relay": "1MB/s"}, 16),  # nothing is relayed
        ((True, False, False), {}, 16),  # the relay carries two transfers, as each site does
        ((True, False, False), {"relay": "4MB/s"}, 40),
        ((True, False, False), {"relay": "s0"}, 32),  # two of its own, and two relayed ones
        ((True, False, False), {"relay": 0}, 32),
        ((False, False, False), {}, 48),  # all six
        ((True, True, True), {"network": probed()}, 32),
        ((True, True, True), {"network": probed(), "relay": "1GB/s"}, 16),
    ],
)
def test_a_round_through_a_relay(inbound: tuple[bool, ...], changes: Any, seconds: float) -> None:
    asked = question(*inbound, **changes, checkpoint_every=1)
    assert exchange_s(asked) == pytest.approx(seconds, rel=1e-3)
    found = estimate(asked, "diloco")
    saved_s = share_of((asked, found, "relay")) * found.round_s
    assert saved_s == pytest.approx(seconds - 16, abs=0.05)


@pytest.mark.parametrize(
    ("inbound", "changes"), [((True, False, False), {}), ((True,) * 3, {"network": probed()})]
)
def test_a_syncer_that_accepts_no_connection_is_relayed(inbound: Any, changes: Any) -> None:
    closed = question(*inbound, **changes, relay="1MB/s", syncer_inbound=False)
    assert {pair for pair in closed.links(1).relayed_pairs() if pair[1] == 3} == {(1, 3), (2, 3)}
    opened = closed.changed({"syncer_inbound": True})
    assert estimate(closed, "async_diloco").time_s > estimate(opened, "async_diloco").time_s
    assert estimate(closed, "diloco") == estimate(opened, "diloco")


def test_a_relay_of_unknown_place_stands_between_the_measured_sites() -> None:
    latencies = [[0, 0.01, 0.05], [0.01, 0, 0.06], [0.05, 0.06, 0]]
    asked = question(True, True, True, network=probed(latencies=latencies), relay="1GB/s")
    relay = asked.links().relay
    assert relay is not None and relay.latency == 0.03


def test_worker_0_of_a_probe_may_only_relay() -> None:
    asked = question(True, True, network=probed(), relay="probe")
    assert asked.links().relayed_pairs() == [(0, 1), (1, 0)]
    assert exchange_s(asked) == pytest.approx(MODEL_BYTES / 5e6, rel=1e-3)
    with pytest.raises(ConfigError, match="or --relay probe if worker 0 only relays"):
        question(True, True, network=probed())


def test_rarer_checkpoints_shorten_the_pause() -> None:
    never, each, fourth = (
        estimate(question(True, True, checkpoint_every=every), "diloco").pause_s
        for every in (0, 1, 4)
    )
    assert each - never == pytest.approx(4 * (fourth - never)) and fourth > never


def test_a_relay_has_carried_each_direction_of_a_pair_alone() -> None:
    rates = [[0, 3, 3], [3, 0, 4], [3, 3, 0]]
    site = network_of_pairs(rates, relayed={(1, 2), (2, 1)}).workers[0]
    assert site.upload == site.download == 4


def test_faster_lines_include_the_relay_and_leave_what_tcp_limits() -> None:
    limits = [[None, "loss", "rate"], ["window", None, "rate"], ["rate", "rate", None]]
    asked = question(True, True, True, network=probed(limits=limits), relay="1MB/s")
    network = scaled(asked.network, 2)
    assert [link.bandwidth for link in network.pairs[:3]] == [10e6, 20e6, 10e6]
    assert network.relay is not None and network.relay.bandwidth == 2e6


def test_a_site_is_left_out_with_its_place_in_the_relay_and_never_the_relays_own() -> None:
    workers = [{"worker": 0, "bandwidth": "1MB/s"}]
    table = {"bandwidth": "10MB/s", "workers": workers, "outbound_only": [0, 3]}
    fewer = question(True, True, False, True, network=table, relay="s1").without_slowest_link()
    assert fewer is not None
    network = fewer[1].links()
    assert network.relayed_pairs() == [(1, 2), (2, 1)]
    assert network.relay is not None and network.relay.worker == 0
    slow_relay = question(True, False, False, network=["1MB/s", "9MB/s", "9MB/s"], relay="s0")
    assert slow_relay.without_slowest_link() is None


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"network": "upload=1MB/s"}, "lacks a rate"),
        ({"network": "1MB/s,latncy=1ms"}, "has no 'latncy'.*latency"),
        ({"network": "1MB/s,2MB/s,latency=1ms"}, "two values for one key"),
        ({"network": "1MB/s,latency=soon"}, "network: latency: "),
        ({"network": "1MB/s,latency=70"}, "needs a unit, such as 70ms"),
        ({"relay": "Oslo"}, "relay: .*a site's name or index"),
        ({"relay": "probe"}, "worker 0 of a file that `gossamer probe` wrote"),
        ({"relay": "probe", "network": probed()}, "if its worker 0 trains too"),
        ({"relay": "3"}, "there is no site 3"),
        ({"relay": "s1"}, "s1 accepts no connection"),
        ({"relay": "8xH100", "sites": [{"gpus": "8xH100"}] * 2}, "several sites are called"),
    ],
)
def test_a_wrong_link_or_relay_is_refused(changes: dict[str, Any], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        question(True, False, False, **changes)
