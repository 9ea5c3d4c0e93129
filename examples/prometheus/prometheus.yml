# For a run with --metrics 127.0.0.1:9700; see docs/how-to/watch-a-run.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: gossamer
    static_configs:
      - targets: ["127.0.0.1:9700"]
