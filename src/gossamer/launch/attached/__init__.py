"""The folder that `--attach` puts first on a program's PYTHONPATH."""
