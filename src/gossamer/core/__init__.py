"""Small tools that know nothing of training.

- `files/`: atomic writes, checkpoint folders, and the names in a run's folder.
- `process/`: signals, cores, heartbeats; `tensors/`: host memory, streams, norms.
- What users give: `settings` (the base of all), `checks` with the limits, `units`, `class_loading`.
- What they see: `shell`, `debug_log`; `redaction` keeps passwords out of it.
- Measurements: the table in `metrics`, experiment trackers in `tracking`, a link's `throughput`.
- Reproducibility: `seeding`, `fingerprint`. Others' code: `introspection`, `private`.

Commands that start at once import many of these, so the packages' `__init__` files import nothing.
May import `stored` and the single modules below it, such as `errors`.
"""
