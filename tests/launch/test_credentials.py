"""Credentials stay on the launcher's machine. All secrets here are made up."""

import shutil
import subprocess
from pathlib import Path

import pytest

from gossamer.errors import ConfigError
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.supplies import data_paths
from gossamer.launch.ssh.supplies.working_folder import files_to_copy
from harnesses.notices import Notices
from harnesses.ssh_hosts import put

KEY = "-----BEGIN {0}-----\nbWFkZSB1cA==\n-----END {0}-----\n".format("EC PRIVATE KEY")
SECRETS = {
    ".env": "A=b",
    "conf/prod.env": "A=b",
    ".aws/credentials": "a",
    ".new-tool/login": "a",
    ".some_rc": "a",
    "deploy/laptop": KEY,
    "account.json": '{"type": "service_account", "private_key": "' + KEY.replace("\n", r"\n"),
    "notes.md": f"log in with hf_{'x' * 34}",
    "explore.ipynb": f"{'A' * 2**16} login('hf_{'x' * 34}')",
    "wandb_api_key.txt": "a",
    "login": "private by its mode",
    "db.yaml": "host: a\ndb_password: hush\n",
    "service.json": '{"user": "me", "apiKey": "hush"}',
    "store.toml": 'url = "postgres://me:hush@db/x"',
    "secrets/wandb.txt": "a",
    "conf/Credentials/prod/db": "a",
}
PROJECT = {
    "train.py": "token = os.environ['HF_TOKEN']",
    "plots.ipynb": "A" * 2**16,
    "secrets.py": "import os",
    "secrets/__init__.py": "import os",
    "token/vocab.txt": "a",
    "token/vocab.json": '{"secret": 17, "password": 18}',
    "conf/db.yaml": 'password: ${oc.env:DB}\napi_key: null\nsecret: ""\npassword:\n  length: 8',
    "check.py": "assert not text.startswith('-----BEGIN PRIVATE KEY-----')",
    "model/special_tokens_map.json": "{}",
    "model/tiny.safetensors": "\0private by its mode",
    "token_classification.yaml": "a: 1",
    "ca.pem": "-----BEGIN CERTIFICATE-----\nbWFkZSB1cA==",
    ".python-version": "3.14",
    ".project-root": "",
}


@pytest.fixture
def work(tmp_path: Path) -> Path:
    work = tmp_path / "work"
    put(work, SECRETS | PROJECT)
    for path in (work, *work.rglob("*")):
        path.chmod(0o600 if path.name in ("login", "tiny.safetensors") else 0o755)
    return work


def test_credentials_stay_here_and_are_named(work: Path, notices: Notices) -> None:
    assert files_to_copy(work, ["python", "train.py"]) == sorted(PROJECT)
    (text,) = notices.texts("secrets_kept")
    told = text.partition(": ")[2].partition(";")[0].split(", ")
    folders = {".aws/credentials": ".aws/", ".new-tool/login": ".new-tool/"}
    assert set(told) == {folders.get(name, name) for name in SECRETS}


def test_only_the_very_file_that_a_command_names_is_sent(work: Path, notices: Notices) -> None:
    put(work, {".new-tool/needs.txt": "numpy", ".hydra/a.yaml": "a: 1", ".hydra/key": KEY})
    words = ["--env-file=./.env", "deploy", ".", "--config-dir", ".hydra"]
    copied = files_to_copy(work, words, setup="pip install -r '.new-tool/needs.txt'")
    assert set(copied) - set(PROJECT) == {".env", ".new-tool/needs.txt", ".hydra/a.yaml"}
    assert notices.texts("secrets_sent")[0].endswith(": .env")


def test_git_vouches_for_a_hidden_file_but_not_for_a_credential(work: Path) -> None:
    put(work, {".ci/run": "pytest"})
    for words in (["init", "-q"], ["add", ".ci", ".env", "deploy"]):
        subprocess.run(["git", *words], cwd=work, check=True)
    assert set(files_to_copy(work, [])) == {*PROJECT, ".ci/run"}


def test_a_strict_umask_makes_no_file_a_secret(work: Path) -> None:
    for path in (work, *work.rglob("*")):
        path.chmod(0o700)
    assert set(files_to_copy(work, [])) == {*PROJECT, "login"}


def test_a_folder_of_data_loses_its_credentials_and_no_example(
    tmp_path: Path, notices: Notices
) -> None:
    examples = {"data/.zarray": "{}", "data/password.txt": "a", "data/post": f"Mine is\n{KEY}"}
    put(tmp_path, examples | {"data/.env": "A=b", "data/key": KEY})
    assert set(data_paths.scan("data", tmp_path / "data").files) == {"data", *examples}
    assert "credentials: data/.env, data/key;" in notices.texts("secrets_kept")[0]
    assert data_paths.scan("data/key", tmp_path / "data/key").files == ["key"]


def test_a_token_among_data_is_refused_unless_it_is_named_or_in_an_example(tmp_path: Path) -> None:
    token = "hf_" + "aB3" * 12
    examples = {f"data/code/{number}.py": f"login('{token}')" for number in range(20)}
    examples["data/posts.jsonl"] = token
    examples["data/news.md"] = "AKIAIOSFODNN7EXAMPLE ftp://a:b@c/sk-hynix" + "-and-more" * 5
    put(tmp_path, examples | {"data/.git/config": f"url = https://me:{token}@example.org"})
    folder = tmp_path / "data"
    assert set(data_paths.scan("data", folder).files) == {"data", "data/code", *examples}

    strays = {"data/download.sh": f"get --token {token}", "data/keys/hf_token.csv": token}
    put(tmp_path, strays)
    with pytest.raises(ConfigError, match=f"token in {', '.join(strays)}. Move"):
        data_paths.scan("data", folder)
    named = data_paths.inner_paths([folder, *(tmp_path / name for name in strays)])
    assert set(data_paths.scan("data", folder, named).files) > {*strays, *examples}
    assert data_paths.scan("download.sh", folder / "download.sh").files == ["download.sh"]


@pytest.mark.skipif(not shutil.which("rsync"), reason="needs rsync")
@pytest.mark.parametrize(("here", "data"), [("homes/me", []), ("homes", []), ("work", ["../link"])])
def test_a_home_folder_is_refused(
    here: str, data: list[str], work: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put(tmp_path, {"homes/me/project/train.py": ""})
    (tmp_path / "link").symlink_to("homes/me")
    monkeypatch.setenv("HOME", str(tmp_path / "link"))
    monkeypatch.chdir(tmp_path / here)
    given = {"hosts": "localhost", "words": ("x",)}
    with pytest.raises(ConfigError, match="your whole home folder"):
        record_of(given | {"data": data}, None)
    monkeypatch.chdir(tmp_path / "homes/me/project")
    assert record_of(given, None).directory == Path.cwd()
