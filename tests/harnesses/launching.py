"""What the tests of `gossamer launch` share: a user's program."""

from pathlib import Path

from gossamer.report.run_folder import RunFolder

PATIENCE_S = 240.0


PROGRAM = str(Path(__file__).with_name("site_program.py"))


def rounds_done(folder: Path) -> int:
    """The rounds that all workers of a launched run have done; its console shows only some."""
    events = RunFolder(folder).events() if (folder / "metrics.jsonl").exists() else []
    done = {e.get("worker"): e["round"] for e in events if e["kind"] in ("round", "reported")}
    return int(min(done.values(), default=0))
