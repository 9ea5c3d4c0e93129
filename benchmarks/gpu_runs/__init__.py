"""The parts of `gpu.py`. They see a run from outside: by its files, and by its processes."""
