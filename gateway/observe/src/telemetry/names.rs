//! Every metric's name, once. `gateway/METRICS.md` describes each; a test compares the two.
//!
//! The `apiserver_*` names are deprecated: their labels and buckets differ from kube-apiserver's.

/// Connections of clients that were accepted.
pub(super) const CONNECTIONS: &str = "sluice_connections_total";
/// Connections of clients that were given up, by reason.
pub(super) const CONNECTIONS_GIVEN_UP: &str = "sluice_connections_given_up_total";
/// Requests answered, by cluster, verb and code.
pub(super) const REQUESTS: &str = "apiserver_request_total";
/// Time to the answer's head, by cluster and verb; watches and tunnels aside.
pub(super) const REQUEST_DURATION: &str = "apiserver_request_duration_seconds";
/// Requests being served, long-running ones aside, by kind.
pub(super) const INFLIGHT: &str = "apiserver_current_inflight_requests";
/// Watches, logs and tunnels being served.
pub(super) const LONG_RUNNING: &str = "apiserver_longrunning_requests";
/// Responses, by cluster, verb, resource and code.
pub(super) const BY_RESOURCE: &str = "sluice_request_total";
/// Responses with a 5xx, by cluster.
pub(super) const SERVER_ERRORS: &str = "sluice_request_errors_total";
/// Time to the response headers, by cluster, verb and resource.
pub(super) const DURATION_BY_RESOURCE: &str = "sluice_request_duration_seconds";
/// Requests in progress, by kind.
pub(super) const IN_PROGRESS: &str = "sluice_request_inflight";
/// Always 1, with the version and revision.
pub(super) const BUILD_INFO: &str = "sluice_build_info";
/// When each configured certificate expires.
pub(super) const CERTIFICATE_EXPIRY: &str = "sluice_certificate_expiration_timestamp_seconds";
/// When the gateway's own token expires.
pub(super) const TOKEN_EXPIRY: &str = "sluice_token_expiration_timestamp_seconds";
/// When the gateway's own token was issued.
pub(super) const TOKEN_ISSUED: &str = "sluice_token_issued_timestamp_seconds";
/// Whether a cluster's clients cannot get through, by reason.
pub(super) const LOCKED_OUT: &str = "sluice_locked_out";
/// The errors that the live checks find in a cluster.
pub(super) const CHECK_ERRORS: &str = "sluice_check_errors";
/// The new CAs that a cluster publishes and the gateway lacks.
pub(super) const MISSING_CAS: &str = "sluice_missing_cas";
/// Token reviews, by cluster and result.
pub(super) const TOKEN_REVIEWS: &str = "sluice_token_reviews_total";
/// Time spent in token reviews.
pub(super) const TOKEN_REVIEW_SECONDS: &str = "sluice_token_review_seconds_total";
/// User and system CPU time.
pub(super) const PROCESS_CPU: &str = "process_cpu_seconds_total";
/// Resident memory.
pub(super) const PROCESS_RESIDENT: &str = "process_resident_memory_bytes";
/// Virtual memory.
pub(super) const PROCESS_VIRTUAL: &str = "process_virtual_memory_bytes";
/// Threads.
pub(super) const PROCESS_THREADS: &str = "process_threads";
/// When the process started.
pub(super) const PROCESS_START: &str = "process_start_time_seconds";
/// Open file descriptors.
pub(super) const PROCESS_OPEN_FDS: &str = "process_open_fds";
/// The soft limit on file descriptors.
pub(super) const PROCESS_MAX_FDS: &str = "process_max_fds";
/// Requests refused by the gateway itself, by stage and code.
pub(super) const REFUSALS: &str = "sluice_refusals_total";
/// Bytes of answers.
pub(super) const SENT_BYTES: &str = "sluice_response_sent_bytes_total";
/// Answers that broke off.
pub(super) const BROKEN: &str = "sluice_responses_broken_total";
/// Requests a rule admitted.
pub(super) const RULE_ADMITTED: &str = "sluice_rule_admitted_total";
/// Requests a rule refused.
pub(super) const RULE_REFUSED: &str = "sluice_rule_refused_total";
/// Requests a rule in observe mode would have refused.
pub(super) const RULE_WOULD_REFUSE: &str = "sluice_rule_would_refuse_total";
/// Requests that had to wait for their turn under a rule.
pub(super) const RULE_WAITED: &str = "sluice_rule_waited_total";
/// Requests that wait for their turn under a rule now.
pub(super) const RULE_WAITING: &str = "sluice_rule_waiting_requests";
/// 1 while global rates are counted with the other replicas, 0 while this one keeps to its share.
pub(super) const GLOBAL_IN_TOUCH: &str = "sluice_global_limits_in_touch";
/// Reports of replicas that were read, by kind.
pub(super) const GLOBAL_REPORTS: &str = "sluice_global_limits_reports_total";
/// Breakers that are not closed, by scope, name and phase: 1 while they are.
pub(super) const BREAKER_OPEN: &str = "sluice_breaker_open";
/// 1 while shared breakers are in sync with the store.
pub(super) const BREAKERS_IN_SYNC: &str = "sluice_breakers_in_sync";
/// Always 1; its label is the digest of the active rules.
pub(super) const RULES_INFO: &str = "sluice_rules_info";
/// 1 while an endpoint's reads or writes are sent elsewhere.
pub(super) const ENDPOINT_DIVERTED: &str = "sluice_endpoint_diverted";
/// Endpoints, by cluster and endpoint: 1 when ready, else 0.
pub(super) const ENDPOINT_READY: &str = "sluice_endpoint_ready";
/// 1 while an endpoint is left out for failed or slow requests, whatever its probes say.
pub(super) const ENDPOINT_EJECTED: &str = "sluice_endpoint_ejected";
/// Requests in flight at an endpoint.
pub(super) const ENDPOINT_INFLIGHT: &str = "sluice_endpoint_inflight_requests";
/// Requests an endpoint was given.
pub(super) const ENDPOINT_REQUESTS: &str = "sluice_endpoint_requests_total";
/// Requests that were sent once more, or would have been but for the budget.
pub(super) const RETRIES: &str = "sluice_retries_total";
/// Tunnels that stand or are asked for, by cluster.
pub(super) const TUNNELS_OPEN: &str = "sluice_tunnels_open";
/// Bytes that tunnels have carried, by cluster and direction: `up` from clients, `down` to them.
pub(super) const TUNNEL_BYTES: &str = "sluice_tunnel_bytes_total";
/// Bytes of memory in use, under a limit.
pub(super) const MEMORY_USED: &str = "sluice_memory_used_bytes";
/// Bytes of memory there are.
pub(super) const MEMORY_LIMIT: &str = "sluice_memory_limit_bytes";
/// How little of it is left: 0 calm, 1 tight, 2 scarce, 3 spent.
pub(super) const MEMORY_LEVEL: &str = "sluice_memory_level";
/// Requests refused for it, by level.
pub(super) const MEMORY_SHED: &str = "sluice_memory_shed_total";
/// Audit events lost: the writer could not keep up, too many had no user, or the file could not be written.
pub(super) const AUDIT_DROPPED: &str = "sluice_audit_events_dropped_total";
/// Clients that have a profile.
pub(super) const PROFILE_CLIENTS: &str = "sluice_profile_clients";
/// Profiles dropped to stay within the memory bound.
pub(super) const PROFILE_EVICTED: &str = "sluice_profile_evictions_total";
/// Clients that are flagged now.
pub(super) const PROFILE_ANOMALOUS: &str = "sluice_profile_anomalous_clients";
/// Times that a client was flagged.
pub(super) const PROFILE_ANOMALIES: &str = "sluice_profile_anomalies_total";
/// The configuration's generation.
pub(super) const CONFIG_GENERATION: &str = "sluice_config_generation";
/// 1 while the files on disk are not what is running, since they have faults.
pub(super) const CONFIG_FAULTY: &str = "sluice_config_faulty";
/// Reloads that were refused; the same fault counts once while it lasts.
pub(super) const CONFIG_REFUSED: &str = "sluice_config_refused_total";
/// Bytes of the store on disk.
pub(super) const STORE_SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
/// Bytes of the store in use.
pub(super) const STORE_IN_USE: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";
/// The store's newest revision.
pub(super) const STORE_REVISION: &str = "etcd_debugging_mvcc_current_revision";
/// Snapshots saved on the schedule.
pub(super) const SNAPSHOTS: &str = "sluice_store_snapshots_total";
/// Scheduled snapshots that could not be saved, each try.
pub(super) const SNAPSHOTS_FAILED: &str = "sluice_store_snapshots_failed_total";
/// When the last scheduled snapshot was saved, in seconds since 1970; 0 for never.
pub(super) const SNAPSHOT_AT: &str = "sluice_store_snapshot_timestamp_seconds";
/// The store's compacted floor.
pub(super) const STORE_COMPACTED: &str = "etcd_debugging_mvcc_compact_revision";
/// Reads of cached resources, by cluster, resource and result.
pub(super) const CACHE_REQUESTS: &str = "sluice_cache_requests_total";
/// 1 while a feed of the cache is ready.
pub(super) const CACHE_READY: &str = "sluice_cache_ready";
/// Objects of a feed.
pub(super) const CACHE_OBJECTS: &str = "sluice_cache_objects";
/// Memory of a feed.
pub(super) const CACHE_BYTES: &str = "sluice_cache_bytes";
/// How long a feed has been disconnected or behind.
pub(super) const CACHE_LAG: &str = "sluice_cache_lag_seconds";
/// Watches that a feed serves.
pub(super) const CACHE_WATCHERS: &str = "sluice_cache_watchers";
/// Watches that were closed because the event history overtook them.
pub(super) const CACHE_SLOW_WATCHES: &str = "sluice_cache_slow_watches_closed_total";
/// Lists of a feed after its first.
pub(super) const CACHE_RELISTS: &str = "sluice_cache_relists_total";
/// Times that a feed differed from its source.
pub(super) const CACHE_MISMATCHES: &str = "sluice_cache_mismatches_total";
/// Comparisons of the cache with an apiserver's response, in observe mode.
pub(super) const CACHE_COMPARISONS: &str = "sluice_cache_comparisons_total";
/// Those that found a difference.
pub(super) const CACHE_DIFFERENCES: &str = "sluice_cache_differences_total";
/// Cached reads that were allowed without a review.
pub(super) const CACHE_ALLOWED_LOCALLY: &str = "sluice_cache_allowed_locally_total";
/// Renewals of node Leases, by whether the gateway wrote them or why it forwarded them.
pub(super) const CACHE_LEASE_RENEWALS: &str = "sluice_cache_lease_renewals_total";
/// Access reviews that the cache sent for reads.
pub(super) const CACHE_REVIEWS: &str = "sluice_cache_reviews_total";
/// 1 while local authorization is suspended because an apiserver decided differently.
pub(super) const CACHE_AUTHORIZATION_FALLBACK: &str = "sluice_cache_authorization_fallback";
/// 1 while a cluster is overloaded.
pub(super) const OVERLOAD_ACTIVE: &str = "sluice_overload_active";
/// The adaptive concurrency limit of an endpoint.
pub(super) const OVERLOAD_LIMIT: &str = "sluice_overload_limit_seats";
/// Seats in use at an endpoint.
pub(super) const OVERLOAD_IN_USE: &str = "sluice_overload_used_seats";
/// Requests that wait for seats.
pub(super) const OVERLOAD_WAITING: &str = "sluice_overload_waiting_requests";
/// Requests that had to wait for seats.
pub(super) const OVERLOAD_QUEUED: &str = "sluice_overload_queued_total";
/// Requests that overload protection rejected.
pub(super) const OVERLOAD_REJECTED: &str = "sluice_overload_rejected_total";
/// Requests that a policy in observe mode would have queued.
pub(super) const OVERLOAD_WOULD_QUEUE: &str = "sluice_overload_would_queue_total";
/// Requests that a policy in observe mode would have rejected.
pub(super) const OVERLOAD_WOULD_REJECT: &str = "sluice_overload_would_reject_total";
/// The size of etcd's database file.
pub(super) const ETCD_SIZE: &str = "sluice_etcd_size_bytes";
/// The configured quota of etcd.
pub(super) const ETCD_QUOTA: &str = "sluice_etcd_quota_bytes";
/// The time until etcd is full.
pub(super) const ETCD_UNTIL_FULL: &str = "sluice_etcd_until_full_seconds";
/// Clients whose writes are held back.
pub(super) const ETCD_HELD: &str = "sluice_etcd_held_clients";
/// Writes that were held back.
pub(super) const ETCD_REJECTED: &str = "sluice_etcd_rejected_writes_total";
/// Writes that would have been held back, in observe mode.
pub(super) const ETCD_WOULD_REJECT: &str = "sluice_etcd_would_reject_writes_total";
/// Objects that the recycle bin saved.
pub(super) const BIN_SAVED_OBJECTS: &str = "sluice_bin_saved_objects_total";
/// Deletions that the recycle bin did not save completely.
pub(super) const BIN_FAILURES: &str = "sluice_bin_failures_total";
/// Batches that the recycle bin removed for space.
pub(super) const BIN_EVICTED_BATCHES: &str = "sluice_bin_evicted_batches_total";
/// Disk space that the recycle bin uses.
pub(super) const BIN_BYTES: &str = "sluice_bin_size_bytes";

/// Requests that a guard denied.
pub(super) const GUARD_DENIED: &str = "sluice_guard_denied_total";
/// Requests that a guard in observe mode would have denied.
pub(super) const GUARD_WOULD_DENY: &str = "sluice_guard_would_deny_total";
/// Requests that passed a guard by an override.
pub(super) const GUARD_OVERRIDDEN: &str = "sluice_guard_overridden_total";
/// 1 while a deletion limit is latched.
pub(super) const GUARD_LATCHED: &str = "sluice_guard_latched";
/// 1 while the guards' shared state cannot be read or written.
pub(super) const GUARD_STATE_UNAVAILABLE: &str = "sluice_guard_state_unavailable";
/// Requests that could not use the guards' shared state.
pub(super) const GUARD_STATE_FAILURES: &str = "sluice_guard_state_failures_total";
