// The parts of the admin API's responses that the page reads. /admin/v1/openapi.json has them all.

/** `sluice dashboard` adds these to the responses that it merges from several replicas. */
export interface Replica {
  name: string;
  error?: string;
}

export interface Health {
  needsAttention: boolean;
  readiness: { name: string; problem: string | null }[];
  sections: { name: string; lines: { text: string; needsAttention: boolean; fix?: string }[] }[];
}

export interface Point {
  time: number;
  ratePerSecond: number;
  rejectedPerSecond: number;
  errorsPerSecond: number;
  latencySeconds?: number[] | null;
}

export interface Hour {
  time: number;
  load: number;
  peakLoad: number;
  baselineLoad: number | null;
}

export interface Client {
  client: string;
  userAgent: string;
  topRequest: string;
  load: number;
  ratePerSecond: number;
  bytesPerSecond: number;
  storedBytesPerSecond?: number;
  rejectedPerSecond: number;
  errorsPerSecond: number;
  openWatches: number;
  sources: number;
  baseline: { basis: string; ratePerSecond: number; load: number } | null;
  anomaly: { reason: string; since: number; factor: number | null } | null;
}

export interface RequestRow {
  verb: string;
  group: string;
  resource: string;
  lastRejectedBy?: string;
  ratePerSecond: number;
  requests: number;
  bytes: number;
  storedBytes?: number;
  errors: number;
  rejected: number;
  latencySeconds: number[] | null;
  lists: Record<'total' | 'unpaged' | 'clusterWide' | 'noSelector' | 'readThrough', number> | null;
}

export interface WrittenObject {
  cluster: string;
  resource: string;
  subresource?: string;
  namespace: string;
  name: string;
  writes: number;
  storedBytes: number;
  writers: { client: string; writes: number }[];
}

export interface ClusterCount {
  cluster: string;
  ratePerSecond: number;
  requests: number;
  openWatches: number;
}

export interface Pod {
  pod: string;
  node: string;
  address: string | null;
  requests: number;
}

export interface ClientDetail extends Client {
  rows: RequestRow[];
  clusters?: ClusterCount[];
  pods?: Pod[];
  objects?: WrittenObject[];
  userAgents: { userAgent: string; requests: number }[];
  recent: { points: Point[] };
  history: Hour[];
}

export interface Traffic {
  replicas?: Replica[];
  clients: number;
  openWatches: number;
  ratePerSecond: number;
  rejectedPerSecond: number;
  errorsPerSecond: number;
  recent: { points: Point[] };
  history: Hour[];
  anomalies: { client: string; reason: string }[];
  forecast: { summary: string };
}

export interface Breaker {
  scope: string;
  name: string;
  phase: string;
  admittingPercent: number;
  reason: string;
  by: string;
  sinceSeconds: number;
  remainingSeconds?: number;
  refused: number;
  verbs?: string[];
  resources?: string[];
  namespaces?: string[];
  userAgents?: string[];
  clusters?: string[];
  sources?: string[];
  closeWatches?: boolean;
  allowUsers?: string[];
  allowGroups?: string[];
  heartbeats?: string;
  stopAdmins?: boolean;
  replicas?: string[];
}

export interface BreakerList {
  items: Breaker[];
  replicas?: Replica[];
}

export interface Endpoint {
  cluster: string;
  endpoint: string;
  probe: string;
  probeFault: string | null;
  breaker: string;
  admittingPercent: number;
  reads: string;
  writes: string;
  inFlight: number;
  longRunning: number;
  served: number;
  failed: number;
}

export interface Lane {
  lane: string;
  running: number;
  waiting: number;
  admitted: number;
  queued: number;
  rejected: number;
}

export interface Etcd {
  mode: string;
  sizeBytes: number | null;
  quotaBytes: number | null;
  growthBytesPerSecond: number;
  secondsUntilFull: number | null;
  filling: boolean;
  error: string | null;
  growingResources?: string[];
  heldClients: string[];
}

export interface Memory {
  mode: string;
  apiservers: { endpoint: string; limitBytes: number; usedBytes: number | null; error: string | null }[];
  heldClients: string[];
  heldCount: number;
}

export interface Overload {
  cluster: string;
  overloaded: boolean;
  endpoints: { limit: number; inUse: number }[];
  lanes: Lane[];
  etcd?: Etcd | null;
  memory?: Memory;
}

export interface Flow {
  cluster: string;
  rule: string;
  mode: string;
  rate?: string;
  inFlightLimit?: string;
  longRunningLimit?: string;
  refuse?: string;
  admitted: number;
  refusedRate: number;
  refusedInFlight: number;
  refusedBreaker: number;
  refusedAlways: number;
  wouldRefuse: number;
  inFlight: number;
  longRunning: number;
  waiting: number;
}

export interface Guard {
  cluster: string;
  name: string;
  kind: string;
  mode: string;
  denied: number;
  wouldDeny: number;
  overridden: number;
  latch?: { sinceMs: number; reason: string; user: string; replicas?: string[] };
  replicas?: string[];
}

export interface Denial {
  cluster: string;
  guard: string;
  observed: boolean;
  user: string;
  action: string;
  resource: string;
  namespace: string;
  name: string;
  count: number;
  firstMs: number;
  lastMs: number;
  replicas?: string[];
}

export interface Override {
  cluster: string;
  action: string;
  resource: string;
  namespace: string;
  name: string;
  grantedBy: string;
  reason: string;
  expiresMs: number;
  used: boolean;
  replicas?: string[];
}

export interface Feed {
  cluster: string;
  resource: string;
  version: string;
  encoding: string;
  state: string;
  error?: string;
  objects: number;
  reason?: string;
  heldBytes: number;
  historyBytes: number;
  compressedBytes: number;
  lagSeconds: number;
  watchers: number;
  hits: number;
  misses: number;
  relists: number;
}

export interface ResourceReads {
  cluster: string;
  resource: string;
  hits: number;
  total: number;
}

export interface Share {
  total: number;
  served: number;
  wouldServe: number;
}

export interface Ranked {
  name: string;
  count: number;
}

export interface Report {
  from: number;
  to: number;
  features: { cluster: string; feature: string; mode: string }[];
  offload: { reads: Share; bytes: Share; openWatches: Share; resources: Ranked[] };
  protection: {
    shed: number;
    wouldShed: number;
    limited: number;
    wouldLimit: number;
    denied: number;
    wouldDeny: number;
    binBatches: number;
    clients: Ranked[];
    wouldStopClients: Ranked[];
  };
  stored?: { bytes: number; clients: Ranked[]; resources: Ranked[] };
  comparisons: { total: number; differences: number };
  cost: { cpuSeconds: number; peakMemoryBytes: number; ownRequests: number; addedLatencySeconds: number[] | null };
  next: { ready: boolean; advice: string } | null;
  warnings: string[];
}

export interface TapEntry {
  replica?: string;
  time: string;
  id: string;
  stage: string;
  user: string | null;
  impersonator: string | null;
  source: string;
  verb: string;
  uri: string;
  code: number;
  durationSeconds: number;
  responseBytes: number;
  rule: string | null;
  rejectedBy: string | null;
  guard?: string | null;
  bucket?: string | null;
  waitReason?: string | null;
  message?: string | null;
  endpoint: string | null;
  cache: string | null;
}

export interface SearchProgress {
  readBytes: number;
  totalBytes: number;
}

export interface SearchCoverage {
  searched: boolean;
  oldest: string | null;
  matched: number;
  gaps: string[];
  omitted: string[];
}

export interface Store {
  failure: string | null;
  full: boolean;
  revision: number;
  compactRevision: number;
  keys: number;
  leases: number;
  diskBytes: number;
  inUseBytes: number;
  quotaBytes: number;
  commits: number;
  commitSeconds: number;
  snapshots: number;
  snapshotsFailed: number;
  lastSnapshot: number | null;
  replica: {
    url: string;
    leader: string | null;
    epoch: number;
    members: { name: string; url: string }[];
    problem: string | null;
  } | null;
}

export interface BatchObject {
  group: string;
  resource: string;
  kind: string;
  namespace: string;
  name: string;
  notSaved?: string;
}

export interface BatchVolume {
  name: string;
  claimNamespace: string;
  claimName: string;
  until?: string;
}

export interface Batch {
  id: string;
  cluster: string;
  user: string;
  userAgent: string;
  source: string;
  time: string;
  objects: number;
  kinds: Record<string, number>;
  notSaved: number;
  names?: string[];
  impersonator?: string;
  bytes: number;
  replica?: string;
}

/** The response of each GET route below /admin/v1/. */
export interface Routes {
  bin: { items: Batch[] };
  breakers: BreakerList;
  cache: { items: Feed[]; reads?: ResourceReads[] };
  client: ClientDetail;
  clients: { total: number; items: Client[]; objects?: WrittenObject[] };
  config: { generation: number; rulesDigest?: string; readOnly?: boolean; lastError?: string; rulesDiffer?: boolean };
  endpoints: { items: Endpoint[] };
  flows: { items: Flow[] };
  guards: { items: Guard[]; overrides: Override[]; denials?: Denial[]; sharedErrors?: Record<string, string> };
  metastore: { store: Store | null; loading?: string; replica?: string };
  overload: { items: Overload[] };
  report: Report;
  status: Health;
  traffic: Traffic;
}

export interface Column<Row> {
  title: string;
  cell: (row: Row) => unknown;
  numeric?: boolean;
  /** The value by which the column sorts. */
  sort?: (row: Row) => string | number | null | undefined;
}
