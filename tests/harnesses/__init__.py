"""Random fault plans and their checks, which the suite and `benchmarks/` share."""
