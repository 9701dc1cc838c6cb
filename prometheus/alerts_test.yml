# Run with `promtool test rules alerts_test.yml`. In each test, the alert must fire for the instances in `exp_samples`, and
# the others must never raise it.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: TierdDown
    interval: 1m
    input_series:
      - {series: 'up{job="tierd",instance="bad"}', values: 1x10 0x200}
      - {series: 'up{job="tierd",instance="good"}', values: 1x10 0 1x200}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdDown",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdClaimLost
    interval: 1m
    input_series:
      - {series: 'tierd_claim{state="lost",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_claim{state="lost",instance="good"}', values: 0x210}
      - {series: 'tierd_claim{state="held",instance="good"}', values: 1x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdClaimLost",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdClaimPending
    interval: 1m
    input_series:
      - {series: 'tierd_claim{state="pending",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_claim{state="pending",instance="good"}', values: 1x10 0x200}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdClaimPending",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdBucketUnreachable
    interval: 1m
    input_series:
      - {series: 'tierd_bucket_silent_seconds{instance="bad"}', values: 0x10 60+60x200}
      - {series: 'tierd_bucket_silent_seconds{instance="good"}', values: 0x10 60 120 0x200}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdBucketUnreachable",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdSourceUnreachable
    interval: 1m
    input_series:
      - {series: 'tierd_source_up{instance="bad"}', values: 1x10 0x200}
      - {series: 'tierd_source_up{instance="good"}', values: 1x10 0 0 1x200}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdSourceUnreachable",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdKafkaLoginFailing
    interval: 1m
    input_series:
      - {series: 'tierd_problems{kind="login",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_problems{kind="login",instance="good"}', values: 0x10 1 1 0x200}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdKafkaLoginFailing",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdSourceDataAtRisk
    interval: 1m
    input_series:
      - {series: 'tierd_problems{kind="expiring",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_problems{kind="expiring",instance="good"}', values: 0x10 1 0x200}
      - {series: 'tierd_problems{kind="not fetched",instance="good"}', values: 1x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdSourceDataAtRisk",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdTiererDown
    interval: 1m
    input_series:
      - {series: 'tierd_tierer_up{instance="bad"}', values: 1x10 0x200}
      - {series: 'tierd_tierer_up{instance="good"}', values: 1x10 0 0 1x200}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdTiererDown",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdTiererRestarting
    interval: 1m
    input_series:
      - {series: 'tierd_tierer_starts_total{instance="bad"}', values: 1x60 2+1x150}
      - {series: 'tierd_tierer_starts_total{instance="good"}', values: 1x100 2x110}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdTiererRestarting",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdArchivingFailing
    interval: 1m
    input_series:
      - {series: 'tierd_archiving_failures{operation="upload",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_archiving_failures{operation="upload",instance="good"}', values: 0x100 1x10 0x100}
      - {series: 'tierd_archiving_failures{operation="refused_delete",instance="good"}', values: 1x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdArchivingFailing",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdUploadErrors
    interval: 1m
    input_series:
      - {series: 'tierd_upload_failures_total{instance="bad"}', values: 0x60 1+1x150}
      - {series: 'tierd_upload_failures_total{instance="good"}', values: 50x60 0x30 3x120}
      - {series: 'tierd_upload_failures_total{instance="short outage"}', values: 0x60 20 40x150}
      - {series: 'tierd_bucket_silent_seconds{instance="short outage"}', values: 0x60 60 120 0x150}
      - {series: 'tierd_upload_failures_total{instance="long outage"}', values: 0x60 20+20x12 260x140}
      - {series: 'tierd_bucket_silent_seconds{instance="long outage"}', values: 0x60 60+60x12 0x140}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdUploadErrors",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdWalFailing
    interval: 1m
    input_series:
      - {series: 'tierd_problems{kind="wal",instance="bad"}', values: 1x210}
      - {series: 'tierd_problems{kind="wal",instance="good"}', values: 0x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdWalFailing",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdWalBehind
    interval: 1m
    input_series:
      - {series: 'tierd_wal_at_risk_seconds{instance="bad"}', values: 400x210}
      - {series: 'tierd_wal_interval_seconds{instance="bad"}', values: 5x210}
      - {series: 'tierd_wal_at_risk_seconds{instance="good"}', values: 400x210}
      - {series: 'tierd_wal_interval_seconds{instance="good"}', values: 600x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdWalBehind",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdRecoveryPointOld
    interval: 1m
    input_series:
      - {series: 'tierd_recovery_point_timestamp_seconds{instance="bad"}', values: 1x210}
      - {series: 'tierd_problems{kind="recovery point",instance="overdue"}', values: 0x10 1x200}
      - {series: 'tierd_recovery_point_timestamp_seconds{instance="first interval"}', values: 0x60 3600+60x150}
      - {series: 'tierd_recovery_point_timestamp_seconds{instance="good"}', values: -3900+60x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdRecoveryPointOld",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}, {labels: '{instance="overdue"}', value: 1}]

  - name: TierdArchiveLagHigh
    interval: 1m
    input_series:
      - {series: 'tierd_oldest_unarchived_seconds{topic="t",partition="0",instance="bad"}', values: 3600+60x210}
      - {series: 'tierd_oldest_unarchived_seconds{topic="t",partition="0",instance="good"}', values: 0+60x60 0+60x60 0+60x60}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdArchiveLagHigh",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdUploadsPaused
    interval: 1m
    input_series:
      - {series: 'tierd_copies_paused{instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_copies_paused{instance="good"}', values: 0x80 1x50 0x80}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdUploadsPaused",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdDataDamaged
    interval: 1m
    input_series:
      - {series: 'tierd_problems{kind="lost in bucket",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_problems{kind="lost in bucket",instance="good"}', values: 0x10 1 0x200}
      - {series: 'tierd_problems{kind="uncleanable",instance="good"}', values: 1x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdDataDamaged",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdProblem
    interval: 1m
    input_series:
      - {series: 'tierd_problems{kind="uncleanable",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_problems{kind="uncleanable",instance="good"}', values: 0x10 1x5 0x200}
      - {series: 'tierd_problems{kind="failing",instance="good"}', values: 1x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdProblem",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: A frozen segment is only a warning
    interval: 1m
    input_series:
      - {series: 'tierd_problems{kind="frozen",instance="bad"}', values: 1x60}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{kind="frozen"})
        eval_time: 30m
        exp_samples: [{labels: '{alertname="TierdProblem"}', value: 1}]

  - name: TierdDiskLow
    interval: 1m
    input_series:
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="bad"}', values: 1e9x210}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="good"}', values: 3e9x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdDiskLow",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdDiskFilling
    interval: 1m
    input_series:
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="bad"}', values: 300000000000-1000000000x210}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="good"}', values: 300000000000-1000000x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdDiskFilling",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdDiskLow with early eviction
    interval: 1m
    input_series:
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="healthy"}', values: 7e8x210}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="healthy"}', values: 2e9x210}
      - {series: 'tierd_disk_evict_threshold_bytes{directory="/d",instance="healthy"}', values: 8e8x210}
      - {series: 'tierd_disk_pause_seconds{directory="/d",instance="healthy"}', values: 0x60 1x2 0x150}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="outage"}', values: 7e8x210}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="outage"}', values: 2e9x60 stale}
      - {series: 'tierd_disk_evict_threshold_bytes{directory="/d",instance="outage"}', values: 8e8x210}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="other files"}', values: 5e8x210}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="other files"}', values: 6e8x210}
      - {series: 'tierd_disk_evict_threshold_bytes{directory="/d",instance="other files"}', values: 8e8x210}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="slow uploads"}', values: 3e8x210}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="slow uploads"}', values: 2e9x210}
      - {series: 'tierd_disk_evict_threshold_bytes{directory="/d",instance="slow uploads"}', values: 8e8x210}
      - {series: 'tierd_disk_pause_seconds{directory="/d",instance="slow uploads"}', values: 1x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdDiskLow",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples:
          - {labels: '{instance="outage"}', value: 1}
          - {labels: '{instance="other files"}', value: 1}
          - {labels: '{instance="slow uploads"}', value: 1}

  - name: TierdDiskFilling with early eviction
    interval: 1m
    input_series:
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="healthy"}', values: 300000000000-2000000000x148 2e9x60}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="healthy"}', values: 3e11x210}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="short outage"}', values: 300000000000-2000000000x148 2e9x60}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="short outage"}', values: 3e11x60 stale _x10 3e11x140}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="outage"}', values: 300000000000-2000000000x148 2e9x60}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="outage"}', values: 3e11x100 stale}
      - {series: 'tierd_disk_free_bytes{directory="/d",instance="other files"}', values: 2e9x210}
      - {series: 'tierd_disk_free_after_eviction_bytes{directory="/d",instance="other files"}', values: 300000000000-2000000000x148 2e9x60}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdDiskFilling",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples:
          - {labels: '{instance="outage"}', value: 1}
          - {labels: '{instance="other files"}', value: 1}

  - name: TierdPinSpaceLow
    interval: 1m
    input_series:
      - {series: 'tierd_pin_space_low{directory="/d",instance="bad"}', values: 0x10 1x200}
      - {series: 'tierd_pin_space_low{directory="/d",instance="good"}', values: 0x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdPinSpaceLow",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdS3Slow
    interval: 1m
    input_series:
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetObject",le="1.0",instance="bad"}', values: 0+5x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetObject",le="10.0",instance="bad"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetObject",le="+Inf",instance="bad"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetBlob",le="1.0",instance="azure"}', values: 0+5x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetBlob",le="10.0",instance="azure"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetBlob",le="+Inf",instance="azure"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetObject",le="1.0",instance="good"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetObject",le="10.0",instance="good"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="GetObject",le="+Inf",instance="good"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="PutObject",le="1.0",instance="good"}', values: 0+0x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="PutObject",le="10.0",instance="good"}', values: 0+10x210}
      - {series: 'tierd_s3_request_duration_seconds_bucket{operation="PutObject",le="+Inf",instance="good"}', values: 0+10x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdS3Slow",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}, {labels: '{instance="azure"}', value: 1}]

  - name: TierdVerifyOverdue
    interval: 1m
    input_series:
      - {series: 'tierd_last_verify_success_timestamp_seconds{instance="bad"}', values: -1300000x210}
      - {series: 'tierd_last_verify_success_timestamp_seconds{instance="good"}', values: -1100000x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdVerifyOverdue",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdCertificateExpiring
    interval: 1m
    input_series:
      - {series: 'tierd_tls_certificate_expiry_timestamp_seconds{listener="SSL",instance="bad"}', values: 1100000x210}
      - {series: 'tierd_tls_certificate_expiry_timestamp_seconds{listener="SSL",instance="good"}', values: 1300000x210}
    promql_expr_test:
      - expr: count by (instance) (count_over_time(ALERTS{alertname="TierdCertificateExpiring",alertstate="firing"}[3h]))
        eval_time: 2h30m
        exp_samples: [{labels: '{instance="bad"}', value: 1}]

  - name: TierdDown without a scrape job
    interval: 1m
    input_series:
      - {series: 'up{job="other",instance="good"}', values: 1x10}
    alert_rule_test:
      - alertname: TierdDown
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: tierd, severity: critical}
            exp_annotations: {summary: tierd does not respond to scrapes, runbook: "docs/troubleshooting.md#tierddown"}
