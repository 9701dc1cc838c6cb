# Prometheus alert rules for tierd. TierdDown expects the scrape job to be named "tierd".
# Each runbook annotation names an entry of the manual's troubleshooting page.
groups:
  - name: tierd
    rules:
      - alert: TierdDown
        expr: up{job="tierd"} == 0 or absent(up{job="tierd"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "tierd does not respond to scrapes"
          runbook: docs/troubleshooting.md#tierddown

      - alert: TierdClaimLost
        expr: tierd_claim{state="lost"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Another instance has claimed the bucket, so writes are rejected"
          runbook: docs/troubleshooting.md#tierdclaimlost

      - alert: TierdClaimPending
        expr: tierd_claim{state="pending"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The bucket is not claimed, so nothing is uploaded"
          runbook: docs/troubleshooting.md#tierdclaimpending

      - alert: TierdBucketUnreachable
        expr: tierd_bucket_silent_seconds > 300
        labels: {severity: critical}
        annotations:
          summary: "All requests to the bucket have failed for five minutes"
          runbook: docs/troubleshooting.md#tierdbucketunreachable

      - alert: TierdSourceUnreachable
        expr: tierd_source_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The mirror cannot fetch from its source cluster"
          runbook: docs/troubleshooting.md#tierdsourceunreachable

      - alert: TierdKafkaLoginFailing
        expr: tierd_problems{kind="login"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Kafka refuses tierd's credentials, so archiving stops at the next restart"
          runbook: docs/troubleshooting.md#tierdkafkaloginfailing

      - alert: TierdSourceDataAtRisk
        expr: tierd_problems{kind=~"stopped|expiring"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Records may expire in the source before the mirror fetches them ({{ $labels.kind }})"
          runbook: docs/troubleshooting.md#tierdsourcedataatrisk

      - alert: TierdTiererDown
        expr: tierd_tierer_up == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The process that accesses the bucket is not running"
          runbook: docs/troubleshooting.md#tierdtiererdown

      - alert: TierdTiererRestarting
        expr: increase(tierd_tierer_starts_total[1h]) > 3
        labels: {severity: warning}
        annotations:
          summary: "The process that accesses the bucket keeps restarting"
          runbook: docs/troubleshooting.md#tierdtiererrestarting

      - alert: TierdArchivingFailing
        expr: tierd_archiving_failures{operation!="refused_delete"} > 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "The operation {{ $labels.operation }} keeps failing"
          runbook: docs/troubleshooting.md#tierdarchivingfailing

      # The failures must continue. Those of a long outage are left to TierdBucketUnreachable.
      - alert: TierdUploadErrors
        expr: >-
          increase(tierd_upload_failures_total[30m]) > 10 and increase(tierd_upload_failures_total[5m]) > 0
          unless max_over_time(tierd_bucket_silent_seconds[6m]) > 300
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Many attempts to upload a segment fail"
          runbook: docs/troubleshooting.md#tierduploaderrors

      - alert: TierdWalFailing
        expr: tierd_problems{kind="wal"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "New records do not reach the write-ahead log"
          runbook: docs/troubleshooting.md#tierdwalfailing

      - alert: TierdWalBehind
        expr: tierd_wal_at_risk_seconds - tierd_wal_interval_seconds > 300
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over five minutes of records would be lost with the host, despite the write-ahead log"
          runbook: docs/troubleshooting.md#tierdwalbehind

      # The fixed age also applies while the bucket is unreachable, or if the settings limit no age.
      - alert: TierdRecoveryPointOld
        expr: >-
          max without (kind) (tierd_problems{kind="recovery point"}) > 0
          or (time() - (tierd_recovery_point_timestamp_seconds > 0) > 2 * 3600)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A consistent recovery would be refused, or lose more records than expected"
          runbook: docs/troubleshooting.md#tierdrecoverypointold

      - alert: TierdArchiveLagHigh
        expr: max without (partition) (tierd_oldest_unarchived_seconds) > 2 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Topic {{ $labels.topic }} has old records that are not in the bucket"
          runbook: docs/troubleshooting.md#tierdarchivelaghigh

      - alert: TierdUploadsPaused
        expr: tierd_copies_paused == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Uploads have been paused for an hour"
          runbook: docs/troubleshooting.md#tierduploadspaused

      - alert: TierdDataDamaged
        expr: tierd_problems{kind=~"lost|lost in bucket|unreadable|offline|failed"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Data is missing or unavailable ({{ $labels.kind }})"
          runbook: docs/troubleshooting.md#tierddatadamaged

      - alert: TierdProblem
        expr: tierd_problems{kind!~"lost|lost in bucket|unreadable|offline|failed|unarchived|failing|stopped|expiring|wal|login|recovery point"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "tierd status reports a problem ({{ $labels.kind }})"
          runbook: docs/troubleshooting.md#tierdproblem

      # Early eviction keeps a busy disk near its threshold. That needs no action, unless writes are throttled.
      - alert: TierdDiskLow
        expr: >-
          tierd_disk_free_bytes < 2 * 1024 ^ 3
          unless (tierd_disk_free_after_eviction_bytes > tierd_disk_evict_threshold_bytes unless tierd_disk_pause_seconds > 0)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.directory }} has less than 2 GiB of free space"
          runbook: docs/troubleshooting.md#tierddisklow

      # While tierd can evict, only the growth of what it cannot evict counts.
      - alert: TierdDiskFilling
        expr: >-
          ((predict_linear(tierd_disk_free_after_eviction_bytes[1h], 6 * 3600) and tierd_disk_free_after_eviction_bytes)
          or predict_linear(tierd_disk_free_bytes[1h], 6 * 3600)) < 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.directory }} will be full within six hours"
          runbook: docs/troubleshooting.md#tierddiskfilling

      - alert: TierdPinSpaceLow
        expr: tierd_pin_space_low == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Segments that wait for upload are filling {{ $labels.directory }}"
          runbook: docs/troubleshooting.md#tierdpinspacelow

      - alert: TierdS3Slow
        expr: histogram_quantile(0.9, rate(tierd_s3_request_duration_seconds_bucket{operation=~"GetObject|HeadObject|ListObjectsV2|GetBlob|GetBlobProperties|ListBlobs"}[10m])) > 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "One in ten {{ $labels.operation }} requests takes over two seconds"
          runbook: docs/troubleshooting.md#tierds3slow

      - alert: TierdVerifyOverdue
        expr: time() - tierd_last_verify_success_timestamp_seconds > 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The archive has not been verified successfully for two weeks"
          runbook: docs/troubleshooting.md#tierdverifyoverdue

      - alert: TierdCertificateExpiring
        expr: tierd_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The TLS certificate of a listener expires within two weeks"
          runbook: docs/troubleshooting.md#tierdcertificateexpiring
