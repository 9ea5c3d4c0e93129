"""The ports, variables and failure reports of the tools that start a site's ranks."""

import socket

import pytest

import gossamer as gm
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.errors import ConfigError
from gossamer.launch.processes.programs import Program
from gossamer.launch.processes.rank_launchers import failed_rank, with_free_port


def traceback(prefix: str, error: str) -> str:
    lines = ["Traceback (most recent call last):", '  File "train.py", line 1', error]
    return "".join(f"{prefix}{line}\n" for line in lines)


def test_deepspeed_on_one_node_gets_a_free_port_before_the_users_options():
    _, option, *rest = with_free_port(["bin/deepspeed", "--master_port=7", "train.py"])
    assert rest == ["--master_port=7", "train.py"]
    socket.create_server(("127.0.0.1", int(option.removeprefix("--master_port=")))).close()
    for words in (["deepspeed", "--no_ssh", "train.py"], ["python", "train.py", "deepspeed"]):
        assert with_free_port(words) == words


def test_accelerate_gets_a_port_only_where_it_cannot_have_several_nodes(tmp_path):
    given = ("accelerate", "launch", "train.py"), tmp_path, WorkerEnvironment(), tmp_path, tmp_path
    assert Program(*given, is_local=True).command()[-2].startswith("--main_process_port=")
    assert Program(*given).command()[-2] == "launch"


@pytest.mark.parametrize(
    "output",
    [
        traceback("", "OSError: handled") + traceback("", "KeyError: 3"),
        traceback("[rank1]: ", "KeyError: 3") + traceback("[rank0]: ", "RuntimeError: closed"),
    ],
    ids=["before the group", "in the group"],
)
def test_the_cause_is_found_before_deepspeeds_report(output):
    report = "[INFO] Killing subprocess 5\n[ERROR] ['train.py'] exits with return code = 1"
    assert failed_rank(output + report) == ("a rank", 1, "KeyError: 3")
    assert failed_rank(output) is None


def test_a_rank_that_deepspeed_starts_over_ssh_does_not_train_alone(tmp_path, monkeypatch):
    program = Program(
        ("deepspeed",), tmp_path, WorkerEnvironment("127.0.0.1:1"), tmp_path, tmp_path
    )
    for name, value in program.variables().items():
        if name.startswith("PYTHON"):
            monkeypatch.setenv(name, value)
    with pytest.raises(ConfigError, match="--no_ssh"):
        gm.join()
