# Prometheus alert rules for Sluice. Test them with: promtool test rules alerts.test.yaml
# The runbook links are relative to the repository; docs/monitoring.md shows how to make them absolute.
groups:
- name: sluice
  rules:
  - alert: SluiceDown
    expr: up{job=~".*sluice.*"} == 0
    for: 2m
    labels: { severity: critical }
    annotations:
      summary: "Prometheus cannot scrape {{ $labels.instance }}."
      runbook_url: docs/troubleshooting.md#sluicedown

  - alert: SluiceNoApiserver
    expr: max without (endpoint) (sluice_endpoint_ready) == 0
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "{{ $labels.instance }} has no ready apiserver in cluster {{ $labels.cluster }}."
      runbook_url: docs/troubleshooting.md#sluicenoapiserver

  - alert: SluiceApiserverUnused
    expr: sluice_endpoint_ready * (1 - sluice_endpoint_ejected) == 0
    for: 10m
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} cannot use the apiserver {{ $labels.endpoint }}."
      runbook_url: docs/troubleshooting.md#sluiceapiserverunused

  - alert: SluiceApiserverStuck
    expr: sluice_endpoint_stuck == 1
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "The apiserver {{ $labels.endpoint }} has stopped following etcd, and {{ $labels.instance }} still uses it."
      runbook_url: docs/troubleshooting.md#sluiceapiserverstuck

  - alert: SluiceHighErrorRate
    expr: |
      rate(sluice_request_errors_total[5m])
        / sum without (verb, resource, code) (rate(sluice_request_total[5m])) > 0.05
    for: 10m
    labels: { severity: critical }
    annotations:
      summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.cluster }} on {{ $labels.instance }} get a 5xx."
      runbook_url: docs/troubleshooting.md#sluicehigherrorrate

  - alert: SluiceHighLatency
    expr: |
      histogram_quantile(0.99, sum without (verb, resource) (
        rate(sluice_request_duration_seconds_bucket{verb!~"list|deletecollection"}[5m]))) > 1
    for: 10m
    labels: { severity: warning }
    annotations:
      summary: "The p99 latency of single-object requests on {{ $labels.instance }} is {{ $value | humanizeDuration }}."
      runbook_url: docs/troubleshooting.md#sluicehighlatency

  - alert: SluiceRuleRejecting
    # A limit that works rejects some requests, and its clients back off.
    expr: |
      rate(sluice_rule_refused_total[5m]) > 1
        unless rate(sluice_rule_refused_total[5m]) <= 9 * rate(sluice_rule_admitted_total[5m])
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "Rule {{ $labels.rule }} rejects nearly all its requests on {{ $labels.instance }}: {{ $value | humanize }} per second."
      runbook_url: docs/troubleshooting.md#sluicerulerejecting

  - alert: SluiceOverloaded
    expr: avg_over_time(sluice_overload_active[5m]) > 0.5
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "Cluster {{ $labels.cluster }} is overloaded, and {{ $labels.instance }} queues its requests."
      runbook_url: docs/troubleshooting.md#sluiceoverloaded

  - alert: SluiceEtcdFillingUp
    expr: sluice_etcd_until_full_seconds < 1800
    for: 2m
    labels: { severity: critical }
    annotations:
      summary: "The etcd of {{ $labels.cluster }} is full in {{ $value | humanizeDuration }}."
      runbook_url: docs/troubleshooting.md#sluiceetcdfillingup

  - alert: SluiceEtcdFillingUp
    expr: sluice_etcd_size_bytes + 3 * delta(sluice_etcd_size_bytes[1d]) > sluice_etcd_quota_bytes
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "At the last day's growth, the etcd of {{ $labels.cluster }} is full within three days."
      runbook_url: docs/troubleshooting.md#sluiceetcdfillingup

  - alert: SluiceWriterHeldBack
    expr: sluice_etcd_held_clients > 0
    for: 1m
    labels: { severity: warning }
    annotations:
      summary: "A client was about to fill the etcd of {{ $labels.cluster }}."
      runbook_url: docs/troubleshooting.md#sluicewriterheldback

  - alert: SluiceEtcdSizeUnknown
    expr: sluice_etcd_quota_bytes unless sluice_etcd_size_bytes
    for: 10m
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} cannot read the size of the etcd of {{ $labels.cluster }}."
      runbook_url: docs/troubleshooting.md#sluiceetcdsizeunknown

  # A healthy apiserver can stay close to its limit, so its memory alone is no reason to alert.
  - alert: SluiceApiserverMemoryLow
    expr: >-
      max without (endpoint) (sluice_apiserver_memory_used_bytes / sluice_apiserver_memory_limit_bytes)
      and sluice_apiserver_memory_held_clients > 0
    for: 3m
    labels: { severity: warning }
    annotations:
      summary: "Writes were about to fill an apiserver of {{ $labels.cluster }}, which uses {{ $value | humanizePercentage }} of its memory; sluice status names the clients."
      runbook_url: docs/troubleshooting.md#sluiceapiservermemorylow

  - alert: SluiceAbnormalClient
    expr: sluice_profile_anomalous_clients > 0
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "A client of {{ $labels.instance }} causes abnormal load."
      runbook_url: docs/troubleshooting.md#sluiceabnormalclient

  - alert: SluiceRulesDiffer
    expr: count by (job) (count by (job, digest) (sluice_rules_info)) > 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "The replicas of {{ $labels.job }} have different rules."
      runbook_url: docs/troubleshooting.md#sluicerulesdiffer

  - alert: SluiceBreakerOpen
    expr: max without (phase) (sluice_breaker_open) == 1
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "The breaker of {{ $labels.scope }} {{ $labels.name }} is not closed on {{ $labels.instance }}."
      runbook_url: docs/troubleshooting.md#sluicebreakeropen

  - alert: SluiceGuardLatched
    expr: sluice_guard_latched == 1
    labels: { severity: critical }
    annotations:
      summary: "Guard {{ $labels.guard }} has reached its deletion limit in cluster {{ $labels.cluster }}."
      runbook_url: docs/troubleshooting.md#sluiceguardlatched

  - alert: SluiceGuardStateUnavailable
    expr: sluice_guard_state_unavailable == 1 or increase(sluice_guard_state_failures_total[2m]) > 0
    for: 5m
    labels: { severity: critical }
    annotations:
      summary: "{{ $labels.instance }} cannot use the guards' shared state in cluster {{ $labels.cluster }}, so deletion limits deny what they would count."
      runbook_url: docs/troubleshooting.md#sluiceguardstateunavailable

  - alert: SluiceRecycleBinFailing
    expr: increase(sluice_bin_failures_total[15m]) > 0
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} did not save deletions in cluster {{ $labels.cluster }} ({{ $labels.reason }})."
      runbook_url: docs/troubleshooting.md#sluicerecyclebinfailing

  - alert: SluiceMassDeletion
    expr: sluice_bin_mass_deletions > 0
    labels: { severity: warning }
    annotations:
      summary: "One caller has deleted most objects of a kind in cluster {{ $labels.cluster }}; sluice status names it."
      runbook_url: docs/troubleshooting.md#sluicemassdeletion

  - alert: SluiceCacheNotReady
    expr: sluice_cache_ready == 0
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} forwards reads of {{ $labels.resource }} because its cache is not ready."
      runbook_url: docs/troubleshooting.md#sluicecachenotready

  - alert: SluiceCacheMismatch
    expr: increase(sluice_cache_mismatches_total[1h]) > 0
    labels: { severity: warning }
    annotations:
      summary: "The cache of {{ $labels.resource }} on {{ $labels.instance }} differed from the apiserver."
      runbook_url: docs/troubleshooting.md#sluicecachemismatch

  - alert: SluiceObservedDifference
    expr: increase(sluice_cache_differences_total[1h]) > 0
    labels: { severity: warning }
    annotations:
      summary: "A {{ $labels.kind }} of the observing cache on {{ $labels.instance }} differed from the apiserver's."
      runbook_url: docs/troubleshooting.md#sluiceobserveddifference

  - alert: SluiceLocalAuthorizationMismatch
    expr: sluice_cache_authorization_fallback == 1
    labels: { severity: warning }
    annotations:
      summary: "Cluster {{ $labels.cluster }} refused a read that {{ $labels.instance }} authorizes locally."
      runbook_url: docs/troubleshooting.md#sluicelocalauthorizationmismatch

  - alert: SluiceTokenReviewsFailing
    expr: |
      sum without (result) (rate(sluice_token_reviews_total{result="failed"}[5m]))
        / sum without (result) (rate(sluice_token_reviews_total{result!="throttled"}[5m])) > 0.1
    for: 5m
    labels: { severity: critical }
    annotations:
      summary: "{{ $labels.instance }} cannot verify bearer tokens in cluster {{ $labels.cluster }}."
      runbook_url: docs/troubleshooting.md#sluicetokenreviewsfailing

  - alert: SluiceConfigInvalid
    expr: sluice_config_faulty == 1
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} runs an older configuration because its files are invalid."
      runbook_url: docs/troubleshooting.md#sluiceconfiginvalid

  - alert: SluiceCertificateExpiring
    expr: sluice_certificate_expiration_timestamp_seconds - time() < 14 * 86400
    labels: { severity: warning }
    annotations:
      summary: "The certificate in {{ $labels.key }} on {{ $labels.instance }} has less than 14 days left."
      runbook_url: docs/troubleshooting.md#sluicecertificateexpiring

  - alert: SluiceCertificateExpiring
    expr: sluice_certificate_expiration_timestamp_seconds - time() < 2 * 86400
    labels: { severity: critical }
    annotations:
      summary: "The certificate in {{ $labels.key }} on {{ $labels.instance }} has less than 2 days left."
      runbook_url: docs/troubleshooting.md#sluicecertificateexpiring

  # In place of KubeClientCertificateExpiration, which sees only the gateway's certificate.
  - alert: SluiceClientCertificateExpiring
    expr: histogram_quantile(0.01, rate(sluice_client_certificate_expiration_seconds_bucket[5m])) < 7 * 86400
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "The certificate of a client of {{ $labels.instance }} has less than 7 days left."
      runbook_url: docs/troubleshooting.md#sluiceclientcertificateexpiring

  - alert: SluiceClientCertificateExpiring
    expr: histogram_quantile(0.01, rate(sluice_client_certificate_expiration_seconds_bucket[5m])) < 86400
    for: 5m
    labels: { severity: critical }
    annotations:
      summary: "The certificate of a client of {{ $labels.instance }} has less than a day left."
      runbook_url: docs/troubleshooting.md#sluiceclientcertificateexpiring

  # The kubelet replaces a projected token with a fifth of its lifetime left.
  - alert: SluiceTokenExpiring
    expr: |
      sluice_token_expiration_timestamp_seconds - time() < 14 * 86400
        and sluice_token_expiration_timestamp_seconds - time()
          < (sluice_token_expiration_timestamp_seconds - sluice_token_issued_timestamp_seconds) / 10
    labels: { severity: critical }
    annotations:
      summary: "The token of {{ $labels.instance }} for cluster {{ $labels.cluster }} is about to expire."
      runbook_url: docs/troubleshooting.md#sluicetokenexpiring

  - alert: SluiceLockedOut
    expr: sluice_locked_out == 1
    for: 2m
    labels: { severity: critical }
    annotations:
      summary: "Clients cannot reach cluster {{ $labels.cluster }} through {{ $labels.instance }}: {{ $labels.reason }}."
      runbook_url: docs/troubleshooting.md#sluicelockedout

  - alert: SluiceServiceUnpublished
    expr: sluice_service_unpublished == 1
    for: 2m
    labels: { severity: critical }
    annotations:
      summary: "{{ $labels.instance }} cannot publish itself in the kubernetes Service of {{ $labels.cluster }}."
      runbook_url: docs/troubleshooting.md#sluiceserviceunpublished

  - alert: SluiceServiceBypassed
    expr: max by (job, cluster) (sluice_service_applied) == 1 and max by (job, cluster) (sluice_service_gateways) == 0
    for: 2m
    labels: { severity: critical }
    annotations:
      summary: "pods.yaml is applied in {{ $labels.cluster }}, but the kubernetes Service lists no gateway."
      runbook_url: docs/troubleshooting.md#sluiceservicebypassed

  - alert: SluiceCheckFailing
    expr: sluice_check_errors > 0
    for: 10m
    labels: { severity: warning }
    annotations:
      summary: "The configuration of {{ $labels.instance }} does not fit cluster {{ $labels.cluster }}."
      runbook_url: docs/troubleshooting.md#sluicecheckfailing

  - alert: SluiceCAMissing
    expr: sluice_missing_cas > 0
    labels: { severity: warning }
    annotations:
      summary: "Cluster {{ $labels.cluster }} publishes a new CA that {{ $labels.instance }} lacks."
      runbook_url: docs/troubleshooting.md#sluicecamissing

  - alert: SluiceSheddingLoad
    expr: sum without (level) (rate(sluice_memory_shed_total[2m])) > 0
    for: 5m
    labels: { severity: critical }
    annotations:
      summary: "{{ $labels.instance }} rejects requests to save memory."
      runbook_url: docs/troubleshooting.md#sluicesheddingload

  - alert: SluiceFileDescriptorsLow
    expr: process_open_fds / process_max_fds > 0.6 and on (job, instance) sluice_build_info
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors."
      runbook_url: docs/troubleshooting.md#sluicefiledescriptorslow

  - alert: SluiceAuditEventsDropped
    expr: increase(sluice_audit_events_dropped_total[10m]) > 0
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} has lost audit events."
      runbook_url: docs/troubleshooting.md#sluiceauditeventsdropped

  - alert: SluiceSnapshotsFailing
    expr: increase(sluice_store_snapshots_failed_total[1h]) > 0
    labels: { severity: warning }
    annotations:
      summary: "{{ $labels.instance }} could not save a snapshot of the metastore."
      runbook_url: docs/troubleshooting.md#sluicesnapshotsfailing

  - alert: SluiceStoreCheckpointsFailing
    expr: increase(sluice_store_checkpoints_failed_total[1h]) > 0
    labels: { severity: warning }
    annotations:
      summary: "The metastore on {{ $labels.instance }} could not write a checkpoint, so its log grows."
      runbook_url: docs/troubleshooting.md#sluicestorecheckpointsfailing

  # The size on disk rises and falls with checkpoints, and the size in use with compactions.
  - alert: SluiceStoreFillingUp
    expr: avg_over_time(etcd_mvcc_db_total_size_in_use_in_bytes[10m]) / sluice_store_quota_bytes > 0.6
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "The metastore on {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota."
      runbook_url: docs/troubleshooting.md#sluicestorefillingup

  # Puts fail once the disk cannot hold the data twice, plus a few segments. A checkpoint frees the log.
  - alert: SluiceStoreDiskFillingUp
    expr: >-
      sluice_store_disk_free_bytes + etcd_mvcc_db_total_size_in_bytes
      < 3 * avg_over_time(etcd_mvcc_db_total_size_in_use_in_bytes[10m]) + 512 * 1024 * 1024
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "The disk of the metastore on {{ $labels.instance }} leaves it only {{ $value | humanize1024 }}B."
      runbook_url: docs/troubleshooting.md#sluicestorediskfillingup

  - alert: SluiceStoreFull
    expr: sluice_store_full == 1
    labels: { severity: critical }
    annotations:
      summary: "The metastore on {{ $labels.instance }} rejects writes for lack of space."
      runbook_url: docs/troubleshooting.md#sluicestorefull

  - alert: SluiceStoreNoLeader
    expr: sluice_store_has_leader == 0
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "The metastore replica on {{ $labels.instance }} has no leader."
      runbook_url: docs/troubleshooting.md#sluicestorenoleader

  - alert: SluiceStoreEngineDown
    expr: sluice_store_engine_up == 0
    for: 2m
    labels: { severity: critical }
    annotations:
      summary: "The metastore replica on {{ $labels.instance }} cannot use its engine."
      runbook_url: docs/troubleshooting.md#sluicestoreenginedown

  - alert: SluiceStoreEngineFull
    expr: sluice_store_engine_full == 1
    labels: { severity: critical }
    annotations:
      summary: "The engine of the metastore replica on {{ $labels.instance }} is full."
      runbook_url: docs/troubleshooting.md#sluicestoreenginefull

  # The table keeps the room for two checkpoints and the log, which is three times the least data.
  - alert: SluiceStoreTableBloated
    expr: sluice_store_engine_table_bytes > 4 * avg_over_time(sluice_store_engine_table_live_bytes[1h]) + 2 ^ 30
    for: 15m
    labels: { severity: warning }
    annotations:
      summary: "The PostgreSQL table of the metastore replica on {{ $labels.instance }} takes {{ $value | humanize1024 }}B, far more than its data."
      runbook_url: docs/troubleshooting.md#sluicestoretablebloated

  - alert: SluiceStoreCommitsSlow
    expr: rate(sluice_store_engine_slow_commits_total[5m]) > 0
    for: 10m
    labels: { severity: warning }
    annotations:
      summary: "Commits of the metastore leader on {{ $labels.instance }} take over a third of its lease."
      runbook_url: docs/troubleshooting.md#sluicestorecommitsslow

  - alert: SluiceStoreForwardingFailing
    expr: sluice_store_forwarding_up == 0
    for: 1m
    labels: { severity: critical }
    annotations:
      summary: "The metastore replica on {{ $labels.instance }} cannot forward writes to the leader."
      runbook_url: docs/troubleshooting.md#sluicestoreforwardingfailing

  - alert: SluiceStoreElectionsFrequent
    expr: increase(sluice_store_elections_total[15m]) > 5
    for: 5m
    labels: { severity: warning }
    annotations:
      summary: "The metastore replica on {{ $labels.instance }} sees frequent elections."
      runbook_url: docs/troubleshooting.md#sluicestoreelectionsfrequent
