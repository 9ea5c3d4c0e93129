"""What the codecs cost on the CPU, in plain copies of the same vector.

    python benchmarks/codec_speed.py --values 16000000 int4 topk:0.01

Times are the process's CPU time with one thread, the best of the repetitions. Copy and codecs are
measured in the same run, so their ratio depends less on the machine than a time does.
"""

import argparse
import time
from collections.abc import Callable
from functools import partial

import torch

from gossamer.comm.codec import codec_of
from gossamer.errors import ConfigError

CODECS = ["bf16", "int8", "int4", "int2", "int1", "e3m0", "ternary", "topk:0.01"]
SHORTEST_S = 0.02  # of a measurement, so that the clock's resolution does not matter


def cpu_seconds(call: Callable[[], object], repetitions: int) -> float:
    """Return the CPU time of one call: the best of `repetitions` means."""
    means = []
    for _ in range(repetitions):
        start = time.process_time()
        calls, elapsed = 0, 0.0
        while elapsed < SHORTEST_S:
            call()
            calls += 1
            elapsed = time.process_time() - start
        means.append(elapsed / calls)
    return min(means)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("codecs", nargs="*", default=CODECS, help="names as in recipes")
    parser.add_argument("--values", type=int, default=16_000_000, help="length of the vector")
    parser.add_argument("--repetitions", type=int, default=3)
    options = parser.parse_args()
    if options.values < 1 or options.repetitions < 1:
        parser.error("--values and --repetitions are at least 1")
    try:
        codecs = [codec_of(name) for name in options.codecs]
    except ConfigError as error:
        parser.error(str(error))

    torch.set_num_threads(1)
    values = torch.randn(options.values, generator=torch.Generator().manual_seed(0))
    out = torch.zeros_like(values)
    copy_s = cpu_seconds(partial(out.copy_, values), options.repetitions)
    print(f"A copy of {options.values:,} fp32 values takes {copy_s * 1e3:.3g} ms. In copies:")
    print(f"{'codec':<12}{'encode':>8}{'decode':>8}")
    for codec in codecs:
        encode_s = cpu_seconds(partial(codec.encode, values), options.repetitions)
        payload = codec.encode(values)
        decode_s = cpu_seconds(partial(codec.decode, payload, out), options.repetitions)
        print(f"{codec.name:<12}{encode_s / copy_s:>8.1f}{decode_s / copy_s:>8.1f}")


if __name__ == "__main__":
    main()
