"""Flags of the first release's commands."""

from pathlib import Path

from gossamer.notices import notify_once


def report_files(
    run: Path, out: Path | None, png: Path | None, *, plots: bool | None
) -> tuple[Path | None, Path | None]:
    """Return `--out` and `--png` of `gossamer report`, given `--plots` or a folder as `--out`."""
    folder = run
    if out is not None and not out.suffix:
        folder = out
        out = out / "report.html"
        notify_once("old_name", f"--out now names the page itself: --out {out}", severity="info")
    if plots:
        notify_once(
            "old_name", "--plots is now --out FILE.html with --png FILE.png", severity="info"
        )
        return out or folder / "report.html", png or folder / "loss_over_time.png"
    if plots is False:
        notify_once(
            "old_name",
            "--no-plots: no page is written; pictures now need --png, --svg or --pdf",
            severity="info",
        )
        return None, png
    return out, png
