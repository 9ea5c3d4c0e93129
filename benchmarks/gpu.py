"""Measures what Gossamer costs on this machine's GPU, and checks ordinary CUDA programs on it.

    python benchmarks/gpu.py                        # alone, dense, partial and checks
    python benchmarks/gpu.py dense fp16 --steps 120 --out results
    python benchmarks/gpu.py --device cpu           # tiny models: only whether it runs

- alone, dense, partial: an unedited Trainer with a Llama of 1.24B parameters; alone, as one site,
  and as one site behind a slow link. It needs a GPU with 80 GB; for less, choose a `--shape`.
- streamed: as partial, with only 80 GB of the GPU left, so that the state stays in host memory
- checks: small programs, each alone and at two sites. A check's name runs only that one.
- lora: such a Trainer with LoRA on a Llama of 8B parameters, alone and as one site
- sites: four sites share the GPU, and train 123M parameters on text, beside one machine
- systems: a loop with the 1.24B Llama alone, and at two sites with Factored Gossip, GASLoC and
  Local MixVR. A system's name runs only that one; `loop` is the run alone.

The exit status is 1 if a run or a check fails. Times decide nothing.
"""

import argparse
import sys
from pathlib import Path

from gpu_runs import checks, timings
from gpu_runs.programs.shapes import SHAPES
from gpu_runs.runner import Runner

from gossamer.core.process.cgroups import usable_cores

GROUPS = {"checks": tuple(checks.CHECKS), **timings.GROUPS}
PARTS = (*timings.NAMES, *checks.CHECKS)
MAIN_PARTS = ("alone", "dense", "partial", "checks")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help=f"of {', '.join([*GROUPS, *PARTS])}")
    add("--device", default="cuda", choices=["cuda", "cpu"])
    add("--shape", choices=SHAPES, help="the Llama of the timed parts, in place of their own")
    add("--steps", type=int, help="of the timed parts; default: 300, and fewer for slower ones")
    add("--epochs", type=float, default=1.0, help="of the four sites; one machine trains for one")
    add("--rate", help="the link of `partial` and `sites`; default: 500Mbit/s and 1Gbit/s")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="for `gossamer launch`")
    add("--limit", type=float, default=240, metavar="SECONDS", help="then a run is killed")
    add("--jobs", type=int, default=max(1, 2 * usable_cores() // 3), help="checks at a time")
    add("--out", type=Path, metavar="DIR", help="gets each run's figures and logs when it ends")
    add(
        "--observer",
        metavar="COMMAND",
        help="is started beside each site and syncer, with {pid} and a file name {stem} in --out: "
        "'py-spy record --nonblocking -t -f raw -p {pid} -o {stem}.txt'",
    )
    arguments = parser.parse_args()
    if unknown := set(arguments.parts) - {*GROUPS, *PARTS}:
        parser.error(f"{min(unknown)!r} is no part; allowed: {', '.join([*GROUPS, *PARTS])}")
    if arguments.observer and not arguments.out:
        parser.error("--observer needs --out, the folder for its files")
    return arguments


def main() -> int:
    arguments = parse_arguments()
    names = [name for part in arguments.parts or MAIN_PARTS for name in GROUPS.get(part, [part])]
    runner = Runner(
        device=arguments.device,
        limit_s=arguments.limit,
        settings=arguments.set,
        out=arguments.out and arguments.out.resolve(),
        observer=arguments.observer,
    )
    sizes = timings.Sizes(arguments.shape, arguments.steps, arguments.epochs, arguments.rate)
    have_ended = timings.measure(runner, [name for name in names if name in timings.NAMES], sizes)
    chosen = [name for name in dict.fromkeys(names) if name in checks.CHECKS]
    have_passed = checks.check_all(runner, chosen, jobs=arguments.jobs)
    return int(not (have_ended and have_passed))


if __name__ == "__main__":
    sys.exit(main())
