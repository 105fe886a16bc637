rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
- name: every alert fires for a gateway that has its problem
  interval: 1m
  input_series:
  - series: 'up{job="sluice",instance="a"}'
    values: 0x30
  - series: 'sluice_build_info{job="sluice",instance="a"}'
    values: 1x30
  - series: 'sluice_endpoint_ready{job="sluice",instance="a",cluster="a",endpoint="one"}'
    values: 0x30
  - series: 'sluice_endpoint_ready{job="sluice",instance="a",cluster="a",endpoint="two"}'
    values: 0x30
  - series: 'sluice_endpoint_ejected{job="sluice",instance="a",cluster="a",endpoint="one"}'
    values: 0x30
  - series: 'sluice_endpoint_ejected{job="sluice",instance="a",cluster="a",endpoint="two"}'
    values: 0x30
  - series: 'sluice_request_total{job="sluice",instance="a",cluster="a",verb="get",code="200"}'
    values: 0+900x30
  - series: 'sluice_request_total{job="sluice",instance="a",cluster="a",verb="get",code="503"}'
    values: 0+100x30
  - series: 'sluice_request_errors_total{job="sluice",instance="a",cluster="a"}'
    values: 0+100x30
  - series: 'sluice_request_total{job="sluice",instance="a",cluster="a",verb="list",code="429"}'
    values: 0x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="get",le="1"}'
    values: 0+90x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="get",le="5"}'
    values: 0+100x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="get",le="+Inf"}'
    values: 0+100x30
  - series: 'sluice_rule_refused_total{job="sluice",instance="a",rule="lists"}'
    values: 0+600x30
  - series: 'sluice_rule_admitted_total{job="sluice",instance="a",rule="lists"}'
    values: 0+60x30
  - series: 'sluice_breaker_open{job="sluice",instance="a",scope="client",name="jane",phase="open"}'
    values: 1x10 stale
  - series: 'sluice_breaker_open{job="sluice",instance="a",scope="client",name="jane",phase="ramp"}'
    values: _x11 1x19
  - series: 'sluice_guard_latched{job="sluice",instance="a",guard="nodes"}'
    values: 1x30
  - series: 'sluice_guard_state_unavailable{job="sluice",instance="a",cluster="a"}'
    values: 1x30
  - series: 'sluice_guard_state_failures_total{job="sluice",instance="b",cluster="a"}'
    values: 0+5x30
  - series: 'sluice_cache_ready{job="sluice",instance="a",resource="pods"}'
    values: 0x30
  - series: 'sluice_bin_failures_total{job="sluice",instance="a",cluster="a",reason="disk"}'
    values: 0+1x30
  - series: 'sluice_cache_mismatches_total{job="sluice",instance="a",resource="pods"}'
    values: 0x10 1x19
  - series: 'sluice_cache_differences_total{job="sluice",instance="a",cluster="main",kind="result"}'
    values: 0x10 1x19
  - series: 'sluice_cache_authorization_fallback{job="sluice",instance="a",cluster="main"}'
    values: 0x10 1x19
  - series: 'sluice_token_reviews_total{job="sluice",instance="a",result="failed"}'
    values: 0+10x30
  - series: 'sluice_token_reviews_total{job="sluice",instance="a",result="rejected"}'
    values: 0+10x30
  - series: 'sluice_token_reviews_total{job="sluice",instance="a",result="throttled"}'
    values: 0+900x30
  - series: 'sluice_config_faulty{job="sluice",instance="a"}'
    values: 1x30
  - series: 'sluice_certificate_expiration_timestamp_seconds{job="sluice",instance="a",key="listen.tls.certFile"}'
    values: 86400x30
  - series: 'sluice_client_certificate_expiration_seconds_bucket{job="sluice",instance="a",le="86400"}'
    values: 0+5x30
  - series: 'sluice_client_certificate_expiration_seconds_bucket{job="sluice",instance="a",le="+Inf"}'
    values: 0+100x30
  - series: 'sluice_client_certificate_expiration_seconds_bucket{job="sluice",instance="b",le="604800"}'
    values: 0+0x30
  - series: 'sluice_client_certificate_expiration_seconds_bucket{job="sluice",instance="b",le="2592000"}'
    values: 0+100x30
  - series: 'sluice_client_certificate_expiration_seconds_bucket{job="sluice",instance="b",le="+Inf"}'
    values: 0+100x30
  - series: 'sluice_token_expiration_timestamp_seconds{job="sluice",instance="a",cluster="a"}'
    values: 1300x30
  - series: 'sluice_token_issued_timestamp_seconds{job="sluice",instance="a",cluster="a"}'
    values: 0x30
  - series: 'sluice_locked_out{job="sluice",instance="a",cluster="a",reason="rejected"}'
    values: 1x30
  - series: 'sluice_missing_cas{job="sluice",instance="a",cluster="a"}'
    values: 1x30
  - series: 'sluice_service_unpublished{job="sluice",instance="a",cluster="a"}'
    values: 1x30
  - series: 'sluice_service_applied{job="sluice",instance="a",cluster="a"}'
    values: 1x30
  - series: 'sluice_service_gateways{job="sluice",instance="a",cluster="a"}'
    values: 0x30
  - series: 'sluice_check_errors{job="sluice",instance="a",cluster="a"}'
    values: 1x30
  - series: 'sluice_memory_shed_total{job="sluice",instance="a",level="tight"}'
    values: 0+60x30
  - series: 'process_open_fds{job="sluice",instance="a"}'
    values: 900x30
  - series: 'process_max_fds{job="sluice",instance="a"}'
    values: 1024x30
  - series: 'sluice_audit_events_dropped_total{job="sluice",instance="a"}'
    values: 0+1x30
  - series: 'sluice_store_snapshots_failed_total{job="sluice",instance="a"}'
    values: 0x10 1x19
  - series: 'sluice_overload_active{job="sluice",instance="a"}'
    values: 1x30
  - series: 'sluice_profile_anomalous_clients{job="sluice",instance="a"}'
    values: 1x30
  - series: 'sluice_etcd_until_full_seconds{job="sluice",instance="a",cluster="a"}'
    values: 600x30
  - series: 'sluice_etcd_size_bytes{job="sluice",instance="a",cluster="a"}'
    values: 900+30x30
  - series: 'sluice_etcd_quota_bytes{job="sluice",instance="a",cluster="a"}'
    values: 1000x30
  - series: 'sluice_etcd_quota_bytes{job="sluice",instance="a",cluster="b"}'
    values: 1000x30
  - series: 'sluice_etcd_held_clients{job="sluice",instance="a",cluster="a"}'
    values: 1x30
  - series: 'sluice_rules_info{job="sluice",instance="a",digest="1"}'
    values: 1x30
  - series: 'sluice_rules_info{job="sluice",instance="b",digest="2"}'
    values: 1x30
  promql_expr_test:
  - expr: count by (alertname) (ALERTS{alertstate="firing"})
    eval_time: 20m
    exp_samples:
    - { labels: '{alertname="SluiceDown"}', value: 1 }
    - { labels: '{alertname="SluiceNoApiserver"}', value: 1 }
    - { labels: '{alertname="SluiceApiserverUnused"}', value: 2 }
    - { labels: '{alertname="SluiceHighErrorRate"}', value: 1 }
    - { labels: '{alertname="SluiceHighLatency"}', value: 1 }
    - { labels: '{alertname="SluiceRuleRejecting"}', value: 1 }
    - { labels: '{alertname="SluiceBreakerOpen"}', value: 1 }
    - { labels: '{alertname="SluiceGuardLatched"}', value: 1 }
    - { labels: '{alertname="SluiceGuardStateUnavailable"}', value: 2 }
    - { labels: '{alertname="SluiceRecycleBinFailing"}', value: 1 }
    - { labels: '{alertname="SluiceCacheNotReady"}', value: 1 }
    - { labels: '{alertname="SluiceCacheMismatch"}', value: 1 }
    - { labels: '{alertname="SluiceObservedDifference"}', value: 1 }
    - { labels: '{alertname="SluiceLocalAuthorizationMismatch"}', value: 1 }
    - { labels: '{alertname="SluiceTokenReviewsFailing"}', value: 1 }
    - { labels: '{alertname="SluiceConfigInvalid"}', value: 1 }
    - { labels: '{alertname="SluiceCertificateExpiring"}', value: 2 }
    - { labels: '{alertname="SluiceClientCertificateExpiring"}', value: 2 }
    - { labels: '{alertname="SluiceTokenExpiring"}', value: 1 }
    - { labels: '{alertname="SluiceLockedOut"}', value: 1 }
    - { labels: '{alertname="SluiceServiceUnpublished"}', value: 1 }
    - { labels: '{alertname="SluiceServiceBypassed"}', value: 1 }
    - { labels: '{alertname="SluiceCheckFailing"}', value: 1 }
    - { labels: '{alertname="SluiceCAMissing"}', value: 1 }
    - { labels: '{alertname="SluiceSheddingLoad"}', value: 1 }
    - { labels: '{alertname="SluiceFileDescriptorsLow"}', value: 1 }
    - { labels: '{alertname="SluiceAuditEventsDropped"}', value: 1 }
    - { labels: '{alertname="SluiceSnapshotsFailing"}', value: 1 }
    - { labels: '{alertname="SluiceOverloaded"}', value: 1 }
    - { labels: '{alertname="SluiceEtcdFillingUp"}', value: 2 }
    - { labels: '{alertname="SluiceWriterHeldBack"}', value: 1 }
    - { labels: '{alertname="SluiceEtcdSizeUnknown"}', value: 1 }
    - { labels: '{alertname="SluiceAbnormalClient"}', value: 1 }
    - { labels: '{alertname="SluiceRulesDiffer"}', value: 1 }
  alert_rule_test:
  - alertname: SluiceHighErrorRate
    eval_time: 20m
    exp_alerts:
    - exp_labels: { severity: critical, job: sluice, instance: a, cluster: a }
      exp_annotations:
        summary: 10% of the requests to a on a get a 5xx.
        runbook_url: docs/troubleshooting.md#sluicehigherrorrate

- name: none fires for brief failures, slow lists, 429s or another program's descriptors
  interval: 1m
  input_series:
  - series: 'up{job="sluice",instance="a"}'
    values: 1x5 0 1x23
  - series: 'sluice_build_info{job="sluice",instance="a"}'
    values: 1x30
  - series: 'sluice_endpoint_ready{job="sluice",instance="a",cluster="a",endpoint="one"}'
    values: 1x30
  - series: 'sluice_endpoint_ready{job="sluice",instance="a",cluster="a",endpoint="two"}'
    values: 1x5 0x5 1x18
  - series: 'sluice_endpoint_ejected{job="sluice",instance="a",cluster="a",endpoint="one"}'
    values: 0x30
  - series: 'sluice_endpoint_ejected{job="sluice",instance="a",cluster="a",endpoint="two"}'
    values: 0x30
  - series: 'sluice_request_total{job="sluice",instance="a",cluster="a",verb="get",code="200"}'
    values: 0+900x30
  - series: 'sluice_request_total{job="sluice",instance="a",cluster="a",verb="get",code="503"}'
    values: 0+10x30
  - series: 'sluice_request_errors_total{job="sluice",instance="a",cluster="a"}'
    values: 0+10x30
  - series: 'sluice_request_total{job="sluice",instance="a",cluster="a",verb="list",code="429"}'
    values: 0+900x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="get",le="1"}'
    values: 0+100x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="get",le="5"}'
    values: 0+100x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="get",le="+Inf"}'
    values: 0+100x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="list",le="1"}'
    values: 0x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="list",le="5"}'
    values: 0+100x30
  - series: 'sluice_request_duration_seconds_bucket{job="sluice",instance="a",verb="list",le="+Inf"}'
    values: 0+100x30
  - series: 'sluice_rule_refused_total{job="sluice",instance="a",rule="lists"}'
    values: 0+6x30
  # A quota that slows its clients down.
  - series: 'sluice_rule_refused_total{job="sluice",instance="a",rule="quota"}'
    values: 0+600x30
  - series: 'sluice_rule_admitted_total{job="sluice",instance="a",rule="quota"}'
    values: 0+300x30
  - series: 'sluice_breaker_open{job="sluice",instance="a",scope="client",name="jane",phase="open"}'
    values: 1x10 stale
  - series: 'sluice_guard_latched{job="sluice",instance="a",guard="nodes"}'
    values: 0x30
  - series: 'sluice_guard_state_unavailable{job="sluice",instance="a",cluster="a"}'
    values: 0x5 1 0x23
  - series: 'sluice_guard_state_failures_total{job="sluice",instance="a",cluster="a"}'
    values: 0x5 9x24
  - series: 'sluice_cache_ready{job="sluice",instance="a",resource="pods"}'
    values: 0x2 1x27
  - series: 'sluice_bin_failures_total{job="sluice",instance="a",cluster="a",reason="disk"}'
    values: 1x30
  - series: 'sluice_cache_mismatches_total{job="sluice",instance="a",resource="pods"}'
    values: 1x30
  - series: 'sluice_cache_differences_total{job="sluice",instance="a",cluster="main",kind="result"}'
    values: 1x30
  - series: 'sluice_cache_authorization_fallback{job="sluice",instance="a",cluster="main"}'
    values: 0x30
  - series: 'sluice_token_reviews_total{job="sluice",instance="a",result="failed"}'
    values: 0x30
  - series: 'sluice_token_reviews_total{job="sluice",instance="a",result="rejected"}'
    values: 0+100x30
  - series: 'sluice_token_reviews_total{job="sluice",instance="a",result="throttled"}'
    values: 0+900x30
  - series: 'sluice_config_faulty{job="sluice",instance="a"}'
    values: 0x10 1x1 0x17
  - series: 'sluice_certificate_expiration_timestamp_seconds{job="sluice",instance="a",key="listen.tls.certFile"}'
    values: 2592000x30
  # A token of ten minutes that is replaced after eight.
  - series: 'sluice_token_expiration_timestamp_seconds{job="sluice",instance="a",cluster="a"}'
    values: 600x7 1080x7 1560x7 2040x7
  - series: 'sluice_token_issued_timestamp_seconds{job="sluice",instance="a",cluster="a"}'
    values: 0x7 480x7 960x7 1440x7
  - series: 'sluice_locked_out{job="sluice",instance="a",cluster="a",reason="rejected"}'
    values: 0x10 1x1 0x17
  - series: 'sluice_missing_cas{job="sluice",instance="a",cluster="a"}'
    values: 0x30
  - series: 'sluice_service_unpublished{job="sluice",instance="a",cluster="a"}'
    values: 0x10 1x1 0x17
  - series: 'sluice_service_applied{job="sluice",instance="a",cluster="a"}'
    values: 0x10 1x19
  - series: 'sluice_service_gateways{job="sluice",instance="a",cluster="a"}'
    values: 0x12 3x17
  - series: 'sluice_check_errors{job="sluice",instance="a",cluster="a"}'
    values: 0x10 1x5 0x13
  - series: 'sluice_memory_shed_total{job="sluice",instance="a",level="tight"}'
    values: 0x10 5x19
  - series: 'process_open_fds{job="sluice",instance="a"}'
    values: 100x30
  - series: 'process_max_fds{job="sluice",instance="a"}'
    values: 1024x30
  - series: 'sluice_audit_events_dropped_total{job="sluice",instance="a"}'
    values: 7x30
  - series: 'sluice_store_snapshots_failed_total{job="sluice",instance="a"}'
    values: 0x30
  - series: 'process_open_fds{job="other",instance="b"}'
    values: 1000x30
  - series: 'process_max_fds{job="other",instance="b"}'
    values: 1024x30
  - series: 'sluice_overload_active{job="sluice",instance="a"}'
    values: 0x10 1x1 0x17
  - series: 'sluice_profile_anomalous_clients{job="sluice",instance="a"}'
    values: 0x10 1x1 0x17
  - series: 'sluice_rules_info{job="sluice",instance="a",digest="1"}'
    values: 1x30
  - series: 'sluice_rules_info{job="sluice",instance="b",digest="1"}'
    values: 1x30
  promql_expr_test:
  - expr: count_over_time(ALERTS{alertstate="firing"}[30m])
    eval_time: 30m
    exp_samples: []

- name: a mass deletion fires at once, for its cluster, and ends with its note
  interval: 1m
  input_series:
  - series: 'sluice_bin_mass_deletions{job="sluice",instance="a",cluster="prod"}'
    values: 0x4 1x59 0x9
  - series: 'sluice_bin_mass_deletions{job="sluice",instance="a",cluster="test"}'
    values: 0x74
  alert_rule_test:
  - { alertname: "SluiceMassDeletion", eval_time: 4m, exp_alerts: [] }
  - alertname: SluiceMassDeletion
    eval_time: 5m
    exp_alerts:
    - exp_labels: { severity: warning, job: sluice, instance: a, cluster: prod }
      exp_annotations:
        summary: One caller has deleted most objects of a kind in cluster prod; sluice status names it.
        runbook_url: docs/troubleshooting.md#sluicemassdeletion
  - { alertname: "SluiceMassDeletion", eval_time: 65m, exp_alerts: [] }

- name: a lasting hold for memory fires with the fullest apiserver, and a brief one or a steady load does not
  interval: 1m
  input_series:
  - series: 'sluice_apiserver_memory_used_bytes{job="sluice",instance="a",cluster="storm",endpoint="one"}'
    values: 400x10
  - series: 'sluice_apiserver_memory_limit_bytes{job="sluice",instance="a",cluster="storm",endpoint="one"}'
    values: 500x10
  - series: 'sluice_apiserver_memory_used_bytes{job="sluice",instance="a",cluster="storm",endpoint="two"}'
    values: 600x10
  - series: 'sluice_apiserver_memory_limit_bytes{job="sluice",instance="a",cluster="storm",endpoint="two"}'
    values: 1000x10
  - series: 'sluice_apiserver_memory_held_clients{job="sluice",instance="a",cluster="storm"}'
    values: 0 100x9
  - series: 'sluice_apiserver_memory_used_bytes{job="sluice",instance="a",cluster="steady",endpoint="one"}'
    values: 950x10
  - series: 'sluice_apiserver_memory_limit_bytes{job="sluice",instance="a",cluster="steady",endpoint="one"}'
    values: 1000x10
  - series: 'sluice_apiserver_memory_held_clients{job="sluice",instance="a",cluster="steady"}'
    values: 0x3 1 1 0x4
  alert_rule_test:
  - alertname: "SluiceApiserverMemoryLow"
    eval_time: 5m
    exp_alerts:
    - exp_labels: { severity: warning, job: sluice, instance: a, cluster: storm }
      exp_annotations:
        summary: Writes were about to fill an apiserver of storm, which uses 80% of its memory; sluice status names the clients.
        runbook_url: docs/troubleshooting.md#sluiceapiservermemorylow

- name: a stuck apiserver is named until it is drained, and one that recovers at once is not
  interval: 1m
  input_series:
  - series: 'sluice_endpoint_stuck{job="sluice",instance="a",cluster="a",endpoint="stuck"}'
    values: 0x1 1x7 0x5
  - series: 'sluice_endpoint_stuck{job="sluice",instance="a",cluster="a",endpoint="brief"}'
    values: 0x1 1 0x12
  promql_expr_test:
  - expr: count by (alertname, endpoint) (count_over_time(ALERTS{alertstate="firing"}[4m]))
    eval_time: 3m
    exp_samples:
    - { labels: '{alertname="SluiceApiserverStuck",endpoint="stuck"}', value: 1 }
  - expr: ALERTS
    eval_time: 10m
    exp_samples: []

- name: the alerts of a metastore replica fire for the one that has the problems
  interval: 1m
  input_series:
  - series: 'sluice_store_has_leader{job="sluice",instance="bad"}'
    values: 0x30
  - series: 'sluice_store_has_leader{job="sluice",instance="good"}'
    values: 1x10 0x0 1x18
  - series: 'sluice_store_engine_up{job="sluice",instance="bad"}'
    values: 0x30
  - series: 'sluice_store_engine_up{job="sluice",instance="good"}'
    values: 1x10 0x0 1x18
  - series: 'sluice_store_engine_full{job="sluice",instance="bad"}'
    values: 1x30
  - series: 'sluice_store_engine_full{job="sluice",instance="good"}'
    values: 0x30
  - series: 'sluice_store_engine_slow_commits_total{job="sluice",instance="bad"}'
    values: 0+5x30
  - series: 'sluice_store_engine_slow_commits_total{job="sluice",instance="good"}'
    values: 0x10 1x19
  - series: 'sluice_store_forwarding_up{job="sluice",instance="bad"}'
    values: 0x30
  - series: 'sluice_store_forwarding_up{job="sluice",instance="good"}'
    values: 1x10 0x0 1x18
  - series: 'sluice_store_elections_total{job="sluice",instance="bad"}'
    values: 0+1x30
  - series: 'sluice_store_elections_total{job="sluice",instance="good"}'
    values: 1x10 4x19
  promql_expr_test:
  - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[30m]))
    eval_time: 30m
    exp_samples:
    - { labels: '{alertname="SluiceStoreNoLeader",instance="bad"}', value: 1 }
    - { labels: '{alertname="SluiceStoreEngineDown",instance="bad"}', value: 1 }
    - { labels: '{alertname="SluiceStoreEngineFull",instance="bad"}', value: 1 }
    - { labels: '{alertname="SluiceStoreCommitsSlow",instance="bad"}', value: 1 }
    - { labels: '{alertname="SluiceStoreForwardingFailing",instance="bad"}', value: 1 }
    - { labels: '{alertname="SluiceStoreElectionsFrequent",instance="bad"}', value: 1 }

- name: a table that outgrows its data fires, but not a small one or one that was just trimmed
  interval: 1m
  input_series:
  - series: 'sluice_store_engine_table_bytes{job="sluice",instance="growing"}'
    values: 6e9+2e8x60
  - series: 'sluice_store_engine_table_live_bytes{job="sluice",instance="growing"}'
    values: 2e9x60
  - series: 'sluice_store_engine_table_bytes{job="sluice",instance="small"}'
    values: 9e8x60
  - series: 'sluice_store_engine_table_live_bytes{job="sluice",instance="small"}'
    values: 1e6x60
  - series: 'sluice_store_engine_table_bytes{job="sluice",instance="trimmed"}'
    values: 10e9x60
  - series: 'sluice_store_engine_table_live_bytes{job="sluice",instance="trimmed"}'
    values: 6e9x20 2e9x39
  promql_expr_test:
  - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[1h]))
    eval_time: 1h
    exp_samples:
    - { labels: '{alertname="SluiceStoreTableBloated",instance="growing"}', value: 1 }

- name: the disk's alert fires while a checkpoint still fits, and not for a long log, a checkpoint or a replica
  interval: 1m
  input_series:
  - series: 'sluice_store_disk_free_bytes{job="sluice",instance="growing"}'
    values: 7e9-5e7x30
  - series: 'etcd_mvcc_db_total_size_in_bytes{job="sluice",instance="growing"}'
    values: 2e9+5e7x30
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="sluice",instance="growing"}'
    values: 2e9+5e7x30
  - series: 'sluice_store_disk_free_bytes{job="sluice",instance="crowded"}'
    values: 3e9x10 6e8x19
  - series: 'etcd_mvcc_db_total_size_in_bytes{job="sluice",instance="crowded"}'
    values: 1e8x30
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="sluice",instance="crowded"}'
    values: 1e8x30
  - series: 'sluice_store_disk_free_bytes{job="sluice",instance="long-log"}'
    values: 3e9x30
  - series: 'etcd_mvcc_db_total_size_in_bytes{job="sluice",instance="long-log"}'
    values: 6e9x30
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="sluice",instance="long-log"}'
    values: 2e9x30
  - series: 'sluice_store_disk_free_bytes{job="sluice",instance="checkpoint"}'
    values: 5e9x10 3e9x2 5e9x16
  - series: 'etcd_mvcc_db_total_size_in_bytes{job="sluice",instance="checkpoint"}'
    values: 3e9x30
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="sluice",instance="checkpoint"}'
    values: 2e9x30
  - series: 'etcd_mvcc_db_total_size_in_bytes{job="sluice",instance="replica"}'
    values: 2e9x30
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="sluice",instance="replica"}'
    values: 2e9x30
  promql_expr_test:
  - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[30m]))
    eval_time: 30m
    exp_samples:
    - { labels: '{alertname="SluiceStoreDiskFillingUp",instance="growing"}', value: 1 }
    - { labels: '{alertname="SluiceStoreDiskFillingUp",instance="crowded"}', value: 1 }

- name: the quota's alerts fire for a store that fills up, and not for one burst or for etcd
  interval: 1m
  input_series:
  - series: 'sluice_store_quota_bytes{job="sluice",instance="bad"}'
    values: 100x30
  - series: 'sluice_store_quota_bytes{job="sluice",instance="good"}'
    values: 100x30
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="sluice",instance="bad"}'
    values: 40+2x30
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="sluice",instance="good"}'
    values: 30x10 80x4 30x14
  - series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="etcd",instance="etcd"}'
    values: 99x30
  - series: 'sluice_store_checkpoints_failed_total{job="sluice",instance="bad"}'
    values: 0x20 1x9
  - series: 'sluice_store_checkpoints_failed_total{job="sluice",instance="good"}'
    values: 3x30
  - series: 'sluice_store_full{job="sluice",instance="bad"}'
    values: 0x27 1x2
  - series: 'sluice_store_full{job="sluice",instance="good"}'
    values: 0x30
  promql_expr_test:
  - expr: count by (alertname, instance) (count_over_time(ALERTS{alertstate="firing"}[30m]))
    eval_time: 30m
    exp_samples:
    - { labels: '{alertname="SluiceStoreCheckpointsFailing",instance="bad"}', value: 1 }
    - { labels: '{alertname="SluiceStoreFillingUp",instance="bad"}', value: 1 }
    - { labels: '{alertname="SluiceStoreFull",instance="bad"}', value: 1 }
