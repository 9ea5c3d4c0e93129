"""The search for a path's connections, and the choice of what to push, on modelled paths."""

from collections.abc import Callable

import pytest

from gossamer.cluster.transport.growth import (
    CONNECTIONS_MAX,
    ConnectionSearch,
    PathState,
    PushThreshold,
    SendWindow,
)

TRIP_S = 0.1
STEP_S = 0.05
LINE = 100e6


def search_on(round_trip_s: float = TRIP_S) -> ConnectionSearch:
    search = ConnectionSearch()
    search.note_round_trip(round_trip_s)
    return search


def push(
    search: ConnectionSearch,
    seconds: float,
    rate_of: Callable[[int], float],
    *,
    shared_line: float | None = None,
    has_queue: bool = False,
) -> list[int]:
    """Return the counts, step by step. Other paths get the rest of `shared_line`."""
    counts = []
    for _ in range(round(seconds / STEP_S)):
        rate = rate_of(search.count)
        others = 0.0 if shared_line is None else shared_line - rate
        search.note_moved(round(rate * STEP_S), STEP_S, round(others * STEP_S), lambda: has_queue)
        counts.append(search.count)
    return counts


def needing(connections: float) -> Callable[[int], float]:
    return lambda count: LINE * min(count / connections, 1)


@pytest.mark.parametrize("needed", [1.5, 3.7, 4.5, 13, 19, 40, 60])
def test_a_path_gets_the_connections_that_fill_it(needed: float) -> None:
    search = search_on()
    push(search, 7.0, needing(needed))
    assert search.is_settled
    assert needed <= search.count <= min(6 * needed, CONNECTIONS_MAX)
    assert search.state().connection_rate == pytest.approx(LINE / needed)


def test_no_path_gets_more_than_the_most() -> None:
    assert max(push(search_on(), 300.0, needing(1000))) == CONNECTIONS_MAX


@pytest.mark.parametrize("healthy_s", [0.0, 10.0])
def test_connections_that_lower_the_rate_are_given_up(healthy_s: float) -> None:
    search = search_on()
    push(search, healthy_s, needing(CONNECTIONS_MAX))
    push(search, 10.0, lambda count: LINE / 4 if count > 32 else needing(32)(count))
    assert search.count == 32


def test_a_rate_that_the_processor_limits_adds_no_connections_when_it_falls() -> None:
    search = search_on()
    counts = []
    for limit in 10 * [LINE, 0.6 * LINE, 0.35 * LINE]:
        counts += push(search, 5.0, lambda count, most=limit: min(count * LINE / 4, most))
    assert max(counts) <= 16


def test_a_full_link_whose_rate_swings_keeps_its_connections() -> None:
    search = search_on()
    push(search, 7.0, needing(6))
    settled = search.count
    for share in 5 * [0.7, 1.0]:
        assert set(push(search, 2.0, lambda _, share=share: share * LINE)) == {settled}


def test_a_short_line_keeps_one_connection_even_if_it_seemed_long_at_first() -> None:
    search = search_on()
    assert push(search, 1.5, needing(8))[-1] > 1
    search.note_round_trip(0.001)
    assert set(push(search, 60.0, needing(8))) == {1}
    assert search.state().bytes_under_way == 0


@pytest.mark.parametrize("rate", [250e3, LINE])
def test_a_line_that_one_connection_fills_is_tried_ever_more_rarely(rate: float) -> None:
    counts = push(search_on(), 600.0, lambda _: rate)
    assert counts[-1] == 1 and max(counts) == 4
    assert counts.count(4) < 0.03 * len(counts)


def test_what_is_taken_from_other_paths_is_no_gain() -> None:
    counts = push(search_on(), 100.0, lambda count: LINE * count / (count + 8), shared_line=LINE)
    assert counts[-1] == 1 and max(counts) == 4


@pytest.mark.parametrize(("rate", "adds"), [(250e3, False), (LINE / 10, True)])
def test_a_slow_link_with_a_queue_gets_no_more_connections(rate: float, adds: bool) -> None:
    counts = push(search_on(), 100.0, lambda count: rate * min(count, 4), has_queue=True)
    assert (max(counts) > 1) == adds


def test_a_path_that_gets_worse_gets_more_and_one_that_heals_fewer() -> None:
    search = search_on()
    push(search, 5.0, needing(3))
    push(search, 6.0, needing(25))
    assert search.count >= 25
    push(search, 600.0, needing(1))
    assert search.count == 1


def test_slow_start_after_a_pause_is_not_taken_for_the_rate() -> None:
    search = search_on()
    push(search, 5.0, needing(3))
    before = search.state()
    for _ in range(10):
        search.note_pause(120.0)
        push(search, 5 * TRIP_S, lambda _: LINE / 20)
        assert search.state() == before


def test_a_connection_sends_ahead_in_proportion_to_its_rate() -> None:
    for rate, block_bytes in [(1e5, 1 << 19), (1e6, 1 << 15), (1e8, 1 << 19)]:
        window = SendWindow()
        for _ in range(2000):
            window.note_moved(block_bytes, block_bytes / rate, 0.4)
        assert window.num_bytes == pytest.approx(0.4 * rate, rel=1e-3)


def test_a_thin_line_gets_small_payloads_pushed_only_if_it_is_clear() -> None:
    thin = PathState(1, True, TRIP_S, 250e3, 250e3)
    threshold = PushThreshold()
    threshold.note_round_trip(TRIP_S)
    threshold.note_path(thin, link_rate=LINE, now=0.0)
    assert threshold.factor(0.0, is_clear=True) == 1  # it only shares its link
    threshold.note_path(thin, link_rate=250e3, now=0.0)
    threshold.note_chunks(5.0, now=5.0)
    assert threshold.factor(5.0, is_clear=True) < 1 < threshold.factor(5.0, is_clear=False)
    assert threshold.factor(3600.0, is_clear=True) == 1
    assert threshold.is_thin(5.0) and not threshold.is_thin(3600.0)


@pytest.mark.parametrize(
    ("round_trip_s", "seconds", "is_tried"),
    [(0.1, 3.0, True), (0.3, 3.0, False), (0.001, 3.0, False)],
)
def test_small_payloads_are_pushed_once_they_are_slow_on_a_long_path(
    round_trip_s: float, seconds: float, is_tried: bool
) -> None:
    threshold = PushThreshold()
    threshold.note_round_trip(round_trip_s)
    threshold.note_chunks(seconds, now=0.0)
    threshold.note_path(PathState(1, False, TRIP_S, None, None), 0.0, now=1.0)
    assert (threshold.factor(1.0, is_clear=True) < 1) == is_tried
    threshold.note_path(PathState(8, True, TRIP_S, 1e6, 1e5), 1e6, now=2.0)
    assert threshold.factor(3600.0, is_clear=True) < 1
