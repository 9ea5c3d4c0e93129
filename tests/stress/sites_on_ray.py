"""Sites of several processes that a local Ray of three nodes places, and one of which is killed.

    python tests/stress/sites_on_ray.py --method diloco:inner_steps=4

Two sites of two ranks (FSDP2 over gloo, under torchrun) and a third of one rank train for five
rounds. It prints how far their parameters are from those of three single processes with
the same batches. Then it does the same again and kills the node of a site, which has to come back.
"""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).parents[1]))

PROGRAM = f"'{Path(__file__).resolve()}' --work --method "
ALONE = f"exec python {PROGRAM}"
SITES = "exec torchrun --standalone --nproc-per-node $((GOSSAMER_WORKER < 2 ? 2 : 1)) " + PROGRAM
PATIENCE_S = 300.0


def launched(
    folder: Path, script: str, method: str, environment: dict[str, str], *options: str
) -> str:
    """Launch three workers; kill the last node when the file "kill" asks for it. The output."""
    command = [sys.executable, "-m", "gossamer", "launch", "--method", method, "--workers", "3"]
    command += [
        "--rounds",
        "5",
        "--out",
        str(folder / "run"),
        *options,
        "--",
        "sh",
        "-c",
        script + method,
    ]
    log, killed = folder / "log", False
    with log.open("w") as file:
        launcher = subprocess.Popen(command, cwd=folder, env=environment, stdout=file, stderr=file)
    due_s = time.monotonic() + PATIENCE_S
    while launcher.poll() is None and time.monotonic() < due_s:
        time.sleep(0.1)
        text = log.read_text()
        if (folder / "kill").exists() and not killed and "done (of 5)" in text:
            (lost,) = re.findall(r"worker (\d) is process \d+ on 127.0.0.3", text)
            os.kill(int(re.findall(rf"{lost} \| node (\d+)", text)[0]), signal.SIGKILL)
            killed = True
    launcher.terminate()
    if launcher.wait():
        sys.exit(log.read_text())
    return log.read_text()


def work(method: str) -> None:
    """Be one process of a site."""
    import torch.distributed as dist

    from gossamer.methods import build_method
    from harnesses.site_programs import train

    size, rank = (int(os.environ.get(name, n)) for name, n in (("WORLD_SIZE", 1), ("RANK", 0)))
    worker = int(os.environ["GOSSAMER_WORKER"])
    print("node", os.environ.get("RAY_RAYLET_PID"), flush=True)
    if size > 1:
        dist.init_process_group("gloo")
    kill, again, back = Path("kill"), Path("again"), Path("back")
    life = Path(f"life-{worker}-{rank}")
    if kill.exists() and life.exists():
        again.touch()
    life.touch()

    def leave_time(completed: int) -> None:
        """Let the site that was killed come back before the last round."""
        while kill.exists() and not again.exists():
            time.sleep(0.05)
        if kill.exists() and not back.exists():
            time.sleep(3.0)

    def hear(kind: str, fields: object) -> None:
        if kind == "joined" and again.exists():
            back.touch()

    name, _, values = method.partition(":")
    key, _, value = values.partition("=")
    parameters, _ = train(
        None, build_method(name, {key: int(value)}), worker,
        strategy="fully_shard" if size > 1 else "one", rank=rank, size=size,
        on_round=leave_time, events=hear,
    )  # fmt: skip
    if rank == 0:
        found = {name: values.tolist() for name, values in parameters.items()}
        Path(f"parameters-{worker}.json").write_text(json.dumps(found))
    if size > 1:
        dist.destroy_process_group()


def parameters_in(folder: Path) -> list[torch.Tensor]:
    """Return each worker's parameters as one vector."""
    found = [json.loads(path.read_text()) for path in sorted(folder.glob("parameters-*.json"))]
    return [torch.cat([torch.tensor(v).flatten() for v in each.values()]) for each in found]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--work", action="store_true", help="be one process of a site")
    parser.add_argument("--method", default="diloco:inner_steps=4", help="NAME:inner_steps=N")
    given = parser.parse_args()
    method = given.method
    if given.work:
        work(method)
        return
    from harnesses.ray_nodes import three_nodes

    with tempfile.TemporaryDirectory() as path, three_nodes() as environment:
        environment |= {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
        folders = [Path(path) / name for name in ("alone", "sites", "killed")]
        for folder in folders:
            folder.mkdir()
        (folders[2] / "kill").touch()
        launched(folders[0], ALONE, method, environment)
        text = launched(folders[1], SITES, method, environment, "--on", "ray")
        print("nodes:", *sorted(re.findall(r"is process \d+ on (\S+)", text)))
        alone, sites = (parameters_in(folder) for folder in folders[:2])
        apart = max(float((a - b).abs().max()) for a, b in zip(alone, sites, strict=True))
        print(f"greatest difference to single processes after 5 rounds: {apart:.1e}")
        text = launched(folders[2], SITES, method, environment, "--on", "ray")
        for line in re.findall(r"worker \d (?:has died|is started|is process|takes).*", text)[3:]:
            print(line[:100])
        last = parameters_in(folders[2])
        apart = max(float((last[0] - other).abs().max()) for other in last)
        print(f"greatest difference between sites at the end: {apart:.1e}")


if __name__ == "__main__":
    main()
