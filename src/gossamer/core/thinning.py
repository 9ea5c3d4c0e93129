"""The choice of the points that stand for a long curve, with its spikes."""

from collections.abc import Sequence


def thinned(rounds: Sequence[int], peaks: Sequence[Sequence[float]], num_spans: int) -> list[int]:
    """Return the indices of the points to keep, in order.

    The rounds are cut into at most `num_spans` spans. Each keeps its last point, and the greatest
    of each column of `peaks`. Their length is a power of two, so that a curve that grows can be
    thinned again without losing a span's peak. Where the rounds go back, both ends stay.
    """
    if not rounds:
        return []
    shift = ((max(rounds) - min(rounds)) // max(1, num_spans - 1)).bit_length()
    kept, first = {0}, 0
    for end in range(1, len(rounds) + 1):
        goes_back = end < len(rounds) and rounds[end] < rounds[end - 1]
        if goes_back:
            kept.add(end)
        if goes_back or end == len(rounds) or rounds[end] >> shift != rounds[first] >> shift:
            kept.add(end - 1)
            kept.update(max(range(first, end), key=column.__getitem__) for column in peaks)
            first = end
    return sorted(kept)
