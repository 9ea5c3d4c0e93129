"""The examples for schedulers are well-formed, and workers ask them for a GPU."""

from __future__ import annotations

import re
import subprocess
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from gossamer.cluster.settings import ClusterSettings
from gossamer.launch import ray_backend
from gossamer.launch.resources import Needs, resources_of

TEXT = (Path(__file__).parents[2] / "docs" / "how-to" / "deploy.md").read_text(encoding="utf-8")


def examples(language: str) -> list[str]:
    found = re.findall(rf"```{language}\n(.*?)```", TEXT, re.DOTALL)
    assert found, f"the how-to has an example in {language}"
    return found


@pytest.mark.processes
def test_shell_scripts_parse() -> None:
    for script in examples("bash"):
        check = subprocess.run(
            ["bash", "-n"], input=script, text=True, capture_output=True, check=False
        )
        assert check.returncode == 0, check.stderr


def test_manifests_parse() -> None:
    yaml = pytest.importorskip("yaml", reason="needs PyYAML, which nothing else here does")
    documents = [part for text in examples("yaml") for part in yaml.safe_load_all(text)]
    coordinator, worker = (part for part in documents if part["kind"] == "Job")
    for job, role in ((coordinator, "coordinator"), (worker, "worker")):
        (container,) = job["spec"]["template"]["spec"]["containers"]
        mounts = {mount["name"] for mount in container["volumeMounts"]}
        assert mounts == {volume["name"] for volume in job["spec"]["template"]["spec"]["volumes"]}
        (command,) = container["args"]
        assert command.startswith(f"exec gossamer {role}")
        assert ("--index $JOB_COMPLETION_INDEX" in command) == (job is worker)


def test_workers_ask_for_their_gpu() -> None:
    (script,) = examples("bash")
    assert re.search(r"^#SBATCH .*--ntasks-per-node=1 .*--gpus-per-node=1", script, re.MULTILINE)
    coordinator, _, workers = "".join(examples("yaml")).partition("metadata: {name: workers}")
    assert "resources: {limits: {nvidia.com/gpu: 1}}" in workers
    assert "gpu" not in coordinator


@pytest.mark.parametrize(
    ("device", "given", "in_cluster", "reserved"),
    [
        ("cuda", None, 0, 1),
        ("cuda:1", None, 8, 2),
        ("auto", None, 2, 1),
        ("auto", None, 1, 0),  # two workers would wait for ever
        ("cpu", None, 8, 0),
        ("cuda", 0, 8, 0),
    ],
)
def test_ray_reserves_the_gpu_of_a_recipe_for_workers_only(
    device: str, given: int | None, in_cluster: int, reserved: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray = MagicMock()
    ray.cluster_resources.return_value = {"GPU": float(in_cluster)} if in_cluster else {}
    monkeypatch.setattr(ray_backend, "ray_cluster", lambda: nullcontext(ray))
    needs = Needs(2, syncers=1, gpus=given, device=device)
    with resources_of("ray", needs, ClusterSettings(), Path()) as places:
        places.starter(MagicMock(), "127.0.0.1:7700")
    (bundles,) = ray.util.placement_group.call_args.args
    assert [bundle.get("GPU", 0) for bundle in bundles] == [reserved, reserved, 0]
