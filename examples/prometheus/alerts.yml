# Alert rules for `--metrics`; see docs/reference/monitoring.md.
groups:
  - name: gossamer
    rules:
      # Until a round has been timed, it is taken to last an hour.
      # The last line is for a coordinator that has vanished during its run.
      - alert: GossamerNoProgress
        expr: |
          (
            gossamer_round_age_seconds
              > 300 + 3 * (gossamer_round_duration_seconds or 3600 * gossamer_run_active)
            and gossamer_run_active == 1
          )
          or (up == 0 and on (job, instance) last_over_time(gossamer_run_active[1d]) == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The run completes no rounds, or its coordinator is gone. See `gossamer status`.

      - alert: GossamerSiteLost
        expr: gossamer_site_lost == 1 and on (job, instance) gossamer_run_active == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }} is lost. `gossamer status` says why."

      - alert: GossamerNoExchange
        expr: |
          gossamer_site_exchange_age_seconds > on (job, instance) group_left
            300 + 5 * (gossamer_round_duration_seconds or 3600 * gossamer_run_active)
          and on (job, instance) gossamer_run_active == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }} no longer merges or mixes. See `gossamer status`."

      - alert: GossamerNoCheckpoint
        expr: |
          gossamer_site_checkpoint_age_seconds > on (job, instance) group_left
            300 + 2 * gossamer_checkpoint_interval_rounds
              * (gossamer_round_duration_seconds or 3600 * gossamer_run_active)
          and on (job, instance) gossamer_run_active == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }} saves no checkpoints. Check its disk."

      - alert: GossamerNoUpload
        expr: |
          gossamer_site_upload_age_seconds > on (job, instance) group_left
            1800 + 2 * gossamer_checkpoint_interval_rounds
              * (gossamer_round_duration_seconds or 3600 * gossamer_run_active)
          and on (job, instance) gossamer_run_active == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.site }} copies no checkpoints to its URL. See `gossamer status`."

      - alert: GossamerUpdateRejected
        expr: |
          gossamer_site_rejection_age_seconds < 900 and on (job, instance) gossamer_run_active == 1
        labels: {severity: warning}
        annotations:
          summary: "An update of {{ $labels.site }} was rejected. Check its data and hardware."

      - alert: GossamerError
        expr: |
          gossamer_problem_age_seconds{severity="error"} < 900
          and on (job, instance) gossamer_run_active == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.site }} reports {{ $labels.code }}. See `gossamer status`."

      # No `for`: the recent loss is already the lowest of three rounds.
      - alert: GossamerLossRising
        expr: |
          gossamer_loss_recent
            > gossamer_loss_baseline + 0.1 * abs(gossamer_loss_baseline) + 6 * gossamer_loss_noise
          and gossamer_run_active == 1
        labels: {severity: critical}
        annotations:
          summary: >-
            The training loss has risen.
            {{ with printf "gossamer_rollback_round{job=%q,instance=%q}" $labels.job $labels.instance | query -}}
            Consider `gossamer rollback --to {{ . | first | value | printf "%.0f" }}`.
            {{- else }}No checkpoint from before is kept.{{ end }}

      - alert: GossamerLowGoodput
        expr: |
          delta(gossamer_useful_seconds[3h]) / (delta(gossamer_spent_seconds[3h]) > 0) < 0.5
          and gossamer_rounds_completed >= 3
          and gossamer_run_active == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Less than half of the sites' time reaches the model. See `gossamer status`.

      - alert: GossamerCertificateExpiring
        expr: |
          gossamer_certificate_expiry_timestamp_seconds - time() < 14 * 86400
          and on (job, instance) gossamer_run_active == 1
        labels: {severity: warning}
        annotations:
          summary: "Renew the certificate of {{ $labels.holder }}; see docs/how-to/cluster.md."
