"""A run resumes from a real S3 server, after all its machines are killed and lose their disks.

    python tests/stress/s3_server.py     # as root, with SeaweedFS's `weed` on the PATH

The server and the run have a network namespace of their own, with only loopback. Three sites train
with the default method. The resumed model must have every example, fit the data, and be the same
at all sites and in the bucket. Most of the examples from before the loss must not be trained
again. The exit status is 1 if a check fails; the logs are then kept.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import s3fs
import torch
from safetensors.torch import load_file

sys.path.insert(0, str(Path(__file__).parents[1]))
from harnesses.lost_hosts import EXAMPLES, TRAIN, examples_in, loss_of
from harnesses.polling import wait_until

IN_NAMESPACE = "--in-namespace"
SITES = ("site-0", "site-1", "site-2")
BUCKET = "bucket"
PATIENCE_S = 300
VARIABLES = {
    "AWS_ACCESS_KEY_ID": "gossamer",
    "AWS_SECRET_ACCESS_KEY": "only-for-this-check",
    "AWS_ENDPOINT_URL": "http://127.0.0.1:8333",
    "AWS_EC2_METADATA_DISABLED": "true",
    "OMP_NUM_THREADS": "1",
}


@contextmanager
def started(folder: Path, *command: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command in a new folder, with its log beside that; kill it and its children at last."""
    folder.mkdir()
    with folder.with_suffix(".log").open("a") as log:
        process = subprocess.Popen(
            command,
            cwd=folder,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            parent = psutil.Process(process.pid)
            for each in (parent, *parent.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        process.wait()


@contextmanager
def server(root: Path) -> Iterator[None]:
    """Run SeaweedFS with an empty bucket, which only `VARIABLES` open."""
    keys = {
        "accessKey": VARIABLES["AWS_ACCESS_KEY_ID"],
        "secretKey": VARIABLES["AWS_SECRET_ACCESS_KEY"],
    }
    identity = {"name": "run", "credentials": [keys], "actions": ["Admin"]}
    (root / "identities.json").write_text(json.dumps({"identities": [identity]}))
    options = ["-ip=127.0.0.1", "-dir=.", "-master.telemetry=false", "-master.volumeSizeLimitMB=64"]
    options += ["-s3", f"-s3.config={root}/identities.json"]
    options += [f"-{part}.localSocket={root}/{part}.sock" for part in ("s3", "filer")]

    def has_bucket() -> bool:
        try:
            s3fs.S3FileSystem(skip_instance_cache=True).mkdir(BUCKET)
        except Exception:  # noqa: BLE001 - a server that starts gives many kinds of errors
            return False
        return True

    with started(root / "server", "weed", "server", *options) as process:
        wait_until(has_bucket, running=[process], timeout_s=PATIENCE_S)
        yield


@contextmanager
def machines(root: Path) -> Iterator[list[subprocess.Popen[bytes]]]:
    """Start the coordinator and the sites on empty disks, and kill what is left of them at last."""
    with ExitStack() as stack:
        processes = []
        for name in ("coordinator", *SITES):
            command = [sys.executable, "-m", "gossamer", "start", f"{root}/files/{name}.json"]
            command.append("--out=run")
            if name in SITES:
                command += ["--", sys.executable, f"{root}/train.py", str(root), "0"]
            processes.append(stack.enter_context(started(root / name, *command, MY_HOST=name)))
        yield processes


def gossamer(*words: str) -> None:
    command = [sys.executable, "-m", "gossamer", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words[0]}: {done.stderr}"


def trained(root: Path) -> list[str]:
    """Return the examples of all steps so far."""
    return [word for path in root.glob("seen-*") for word in path.read_text().split()]


def check(root: Path) -> str:
    """Lose and resume a run; return what was found."""
    (root / "train.py").write_text(TRAIN)
    options = [f"--workers={len(SITES)}", "--coordinator=127.0.0.1:7700", f"--out={root}/files"]
    options += [f"--bucket=s3://{BUCKET}/run", "--set=cluster.checkpoint_every=1"]
    gossamer("prepare", *options)
    with machines(root) as processes:
        far = EXAMPLES * 3 // 4
        wait_until(lambda: len(trained(root)) >= far, running=processes, timeout_s=PATIENCE_S)
    before = len(trained(root))
    assert before < EXAMPLES, "the run has ended before it was killed"
    for name in ("coordinator", *SITES):
        shutil.rmtree(root / name)

    with machines(root) as processes:
        codes = [process.wait(PATIENCE_S) for process in processes]
    assert not any(codes), f"the exit codes are {codes}"
    model = root / "model"
    gossamer("export", f"s3://{BUCKET}/run", f"--out={model}")
    assert examples_in(model) == EXAMPLES, f"the model has {examples_in(model)} examples"
    assert loss_of(model) < 2, f"the model's loss is {loss_of(model):.3g}"
    weights = load_file(model / "model.safetensors")
    for name in SITES:
        own = torch.load(root / name / "own.pt", weights_only=True)
        assert all(torch.equal(own[key], weights[key]) for key in weights), f"{name} differs"
    repeated = len(trained(root)) - EXAMPLES
    assert repeated < before / 2, f"{repeated} of {before} examples were trained again"
    return (
        f"killed after {before} of {EXAMPLES} examples, of which {repeated} were trained again; "
        f"the model has all, and a loss of {loss_of(model):.3g}"
    )


def main() -> None:
    if os.geteuid() or not shutil.which("weed"):
        sys.exit("this check needs root, and `weed` of SeaweedFS; `make sites` installs that")
    if IN_NAMESPACE not in sys.argv:
        os.execvp("unshare", ["unshare", "--net", sys.executable, __file__, IN_NAMESPACE])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.environ.update(VARIABLES)
    root = Path(tempfile.mkdtemp(prefix="s3-server-"))
    os.chdir(root)
    try:
        with server(root):
            print(check(root))
    except AssertionError as error:
        sys.exit(f"FAILED: {error}; the logs are in {root}")
    shutil.rmtree(root)


if __name__ == "__main__":
    main()
