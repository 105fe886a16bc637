# The admin API. openapi.rs adds the schemas that are referenced here and derived from Rust types.
openapi: 3.1.0
info:
  title: Sluice admin API
  version: set by openapi.rs
  license: { name: Apache-2.0, identifier: Apache-2.0 }
security: [{ clientCertificate: [] }, { bearerToken: [] }]
paths:
  /livez:
    get:
      operationId: getLiveness
      summary: Liveness
      security: []
      parameters:
      - &verbose { name: verbose, in: query, schema: { type: string }, description: List all checks. }
      - &exclude { name: exclude, in: query, schema: { type: string }, description: A check to skip. }
      responses: &healthy
        "200": { description: All checks pass., content: &text { text/plain: { schema: { type: string } } } }
        "500": { description: One line per check., content: *text }
  /livez/{check}:
    get:
      operationId: getLivenessCheck
      summary: One liveness check
      security: []
      parameters: &check [{ name: check, in: path, required: true, schema: { type: string } }]
      responses: *healthy
  /readyz:
    get:
      operationId: getReadiness
      summary: Readiness
      security: []
      parameters:
      - *verbose
      - *exclude
      - { name: strict, in: query, schema: { type: string }, description: "Also require a ready apiserver of the default cluster, or without one, of each." }
      - { name: cluster, in: query, schema: { type: string }, description: Require one of this cluster instead. }
      - { name: allClusters, in: query, schema: { type: string }, description: Require one of every cluster instead. }
      responses: *healthy
  /readyz/{check}:
    get: { operationId: getReadinessCheck, summary: One readiness check, security: [], parameters: *check, responses: *healthy }
  /metrics:
    get:
      operationId: getMetrics
      summary: Prometheus metrics
      responses:
        "200": { description: The text exposition format., content: *text }
        default: &error { $ref: "#/components/responses/Error" }
  /ui:
    get:
      operationId: redirectToDashboard
      summary: Redirect to the dashboard
      responses: { "307": { description: To /ui/. }, default: *error }
  /ui/:
    get:
      operationId: getDashboard
      summary: The dashboard
      responses: { "200": { description: An HTML page. }, default: *error }
  /ui/{file}:
    get:
      operationId: getDashboardFile
      summary: A file of the dashboard
      parameters: [{ name: file, in: path, required: true, schema: { type: string } }]
      responses: { "200": { description: The file. }, default: *error }
  /admin/v1/openapi.json:
    get:
      operationId: getOpenApi
      summary: This document
      responses: { "200": { description: OpenAPI 3.1., content: { application/json: {} } }, default: *error }
  /admin/v1/status:
    get:
      operationId: getStatus
      summary: What needs attention, as `sluice status` shows it
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Health" } } } }
        default: *error
  /admin/v1/problems:
    get:
      operationId: getProblems
      summary: The problems that no other route shows, and what replicas should have in common
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Problems" } } } }
        default: *error
  /admin/v1/coverage:
    get:
      operationId: getCoverage
      summary: Which clients of the default cluster use this gateway
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Coverage" } } } }
        default: *error
  /admin/v1/breakers:
    get:
      operationId: listBreakers
      summary: Breakers that are not closed
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/BreakerList" } } } }
        default: *error
  /admin/v1/breakers/trip:
    post:
      operationId: tripBreaker
      summary: Open a breaker
      description: This replaces an earlier trip of the same name, and `warnings` then names that one.
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/Trip" } } } }
      responses: &done
        "200": { description: Done, content: &status { application/json: { schema: { $ref: "#/components/schemas/Status" } } } }
        default: *error
  /admin/v1/breakers/ramp:
    post:
      operationId: rampBreaker
      summary: Admit a growing share of requests through a breaker that is not closed
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/Ramp" } } } }
      responses: *done
  /admin/v1/breakers/reset:
    post:
      operationId: resetBreaker
      summary: Close a breaker
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/Reset" } } } }
      responses: *done
  /admin/v1/flows:
    get:
      operationId: listFlows
      summary: Active rate rules and their counters
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/FlowList" } } } }
        default: *error
  /admin/v1/endpoints:
    get:
      operationId: listEndpoints
      summary: Apiservers and their health
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/EndpointList" } } } }
        default: *error
  /admin/v1/errors:
    get:
      operationId: listErrors
      summary: The apiservers' errors of the last five minutes, by cause
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/UpstreamErrorList" } } } }
        default: *error
  /admin/v1/cache:
    get:
      operationId: listFeeds
      summary: The feeds of the watch cache
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/FeedList" } } } }
        default: *error
  /admin/v1/metastore:
    get:
      operationId: getMetastore
      summary: Size, activity and replicas of the metastore
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Metastore" } } } }
        default: *error
  /admin/v1/clients:
    get:
      operationId: listClients
      summary: Clients by load, heaviest first
      parameters:
      - { name: limit, in: query, schema: { type: integer, default: 100, maximum: 10000 } }
      - { name: withoutFloods, in: query, description: Peaks leave out the periods in which a client was flagged, schema: { type: boolean, default: false } }
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/ClientList" } } } }
        default: *error
  /admin/v1/client:
    get:
      operationId: getClient
      summary: One client with its requests, history and baseline
      parameters: [{ name: name, in: query, required: true, schema: { type: string } }]
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/ClientDetail" } } } }
        default: *error
  /admin/v1/traffic:
    get:
      operationId: getTraffic
      summary: Rate, latency, anomalies and forecast of all clients
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Traffic" } } } }
        default: *error
  /admin/v1/overload:
    get:
      operationId: listOverloadPolicies
      summary: Limits, lanes and queues of each OverloadPolicy
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/OverloadList" } } } }
        default: *error
  /admin/v1/report:
    get:
      operationId: getReport
      summary: What the gateway took off the apiservers, stopped and cost in a period
      parameters: [{ name: since, in: query, description: Up to 31d. It starts on the hour., schema: { type: string, default: 24h } }]
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Report" } } } }
        default: *error
  /admin/v1/rules:
    get:
      operationId: listRuleFiles
      summary: The text of the active rule files
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/RuleFiles" } } } }
        default: *error
  /admin/v1/tap:
    get:
      operationId: tapRequests
      summary: Stream requests as they end, or search the audit log
      description: A request must match every parameter. A parameter that is repeated matches any of its values. A verb, resource or endpoint that can match nothing gets 400, but a search accepts an endpoint that is gone.
      parameters:
      - { name: user, in: query, schema: &strings { type: array, items: { type: string } }, description: &as-rule As in the match of a rate rule. }
      - { name: group, in: query, schema: *strings, description: *as-rule }
      - { name: verb, in: query, schema: *strings, description: *as-rule }
      - { name: resource, in: query, schema: *strings, description: *as-rule }
      - { name: namespace, in: query, schema: *strings, description: *as-rule }
      - { name: userAgent, in: query, schema: *strings, description: *as-rule }
      - { name: cluster, in: query, schema: *strings }
      - { name: endpoint, in: query, schema: *strings, description: The URL of the apiserver that a request was last sent to. }
      - { name: rule, in: query, schema: *strings, description: "The rule, breaker, guard or policy that decided, or a rule that counted the request. The last part of its name is enough." }
      - { name: bucket, in: query, schema: *strings, description: "The name of a limit's bucket that rejected or counted the request." }
      - { name: since, in: query, schema: { type: string }, description: "Searches the audit log for the requests that arrived or ended from this time on. A time in RFC 3339, or an age such as 2h." }
      - { name: until, in: query, schema: { type: string }, description: "As since, up to this time. Default: now." }
      - { name: code, in: query, schema: *strings, description: "A status code such as 429, or a class such as 5xx." }
      - { name: rejected, in: query, schema: { type: boolean }, description: Only requests that the gateway rejected. }
      - { name: slowerThan, in: query, schema: &duration { $ref: "#/components/schemas/Duration" } }
      responses:
        "200":
          description: One JSON object per line, until the gateway shuts down. A search ends with a coverage line, and is incomplete without it.
          content: { application/x-ndjson: { schema: { $ref: "#/components/schemas/TapLine" } } }
        default: *error
  /admin/v1/explain:
    get:
      operationId: explainRequest
      summary: What the gateway would do with a request
      parameters:
      - { name: user, in: query, required: true, schema: { type: string } }
      - { name: path, in: query, required: true, schema: { type: string }, description: Path and query of the request. }
      - { name: method, in: query, schema: { type: string, default: GET } }
      - { name: group, in: query, schema: *strings }
      - { name: userAgent, in: query, schema: { type: string } }
      - { name: source, in: query, schema: { type: string }, description: "The client's IP address." }
      - { name: cluster, in: query, schema: { type: string }, description: "Default: the only cluster, or the default one." }
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Explanation" } } } }
        default: *error
  /admin/v1/rights:
    get:
      operationId: listMissingRights
      summary: Which of these permissions the gateway lacks in a cluster
      description: Sends an access review for each. Returns 503 if no apiserver responds.
      parameters:
      - { name: right, in: query, schema: *strings, description: "VERB,GROUP,RESOURCE,NAME,NAMESPACE, such as patch,,persistentvolumes,,. RESOURCE can be a path." }
      - { name: cluster, in: query, schema: { type: string }, description: "Default: the only cluster, or the default one." }
      responses:
        "200": { description: OK, content: { application/json: { schema: { type: object, required: [items], properties: { items: *strings } } } } }
        default: *error
  /admin/v1/bin:
    get:
      operationId: listBatches
      summary: The batches in the recycle bins, newest first
      description: One object of a batch must match all of kind, namespace and name. The last two need the operator role.
      parameters:
      - { name: ids, in: query, schema: { type: string }, description: "Only these batches, separated by commas." }
      - { name: kind, in: query, schema: { type: string }, description: "A kind or resource, in any case." }
      - { name: namespace, in: query, schema: { type: string } }
      - { name: name, in: query, schema: { type: string } }
      - { name: user, in: query, schema: { type: string }, description: The user or the impersonator. }
      - { name: since, in: query, schema: { type: string }, description: "A time in RFC 3339, or an age such as 2h." }
      - { name: until, in: query, schema: { type: string }, description: As since. }
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/BinList" } } } }
        default: *error
  /admin/v1/bin/purge:
    post:
      operationId: purgeBatch
      summary: Remove a batch from the disk
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/BinPurge" } } } }
      responses: *done
  /admin/v1/bin/{id}:
    get:
      operationId: getBatch
      summary: The objects of a batch, including Secrets
      description: Needs the operator role, and is recorded in the audit log.
      parameters:
      - { name: id, in: path, required: true, schema: { type: string } }
      responses:
        "200":
          description: One JSON object per line, and each UID once. The stream is reset if a file cannot be read.
          content: { application/x-ndjson: { schema: { $ref: "#/components/schemas/BinLine" } } }
        default: *error
  /admin/v1/bin/{id}/names:
    get:
      operationId: listBatchNames
      summary: The objects of a batch, without their content
      description: Needs the operator role.
      parameters: &batch [{ name: id, in: path, required: true, schema: { type: string } }]
      responses:
        "200":
          description: One JSON object per line, and each UID once. The stream is reset if a file cannot be read.
          content: { application/x-ndjson: { schema: { $ref: "#/components/schemas/BinName" } } }
        default: *error
  /admin/v1/bin/{id}/volumes:
    get:
      operationId: listBatchVolumes
      summary: The volumes that the cluster retains for a batch now
      description: Needs the operator role. The response is 503 if the volumes cannot be listed.
      parameters: *batch
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/BinVolumeList" } } } }
        default: *error
  /admin/v1/guards:
    get:
      operationId: listGuards
      summary: Guards with their latches, overrides, and the latest denials
      responses:
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/GuardList" } } } }
        default: *error
  /admin/v1/guards/override:
    post:
      operationId: overrideGuards
      summary: Allow one change that guards would deny
      description: &once Replicas that share their state apply requests with the same Idempotency-Key header once.
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/GuardOverride" } } } }
      responses: *done
  /admin/v1/guards/reset:
    post:
      operationId: resetGuard
      summary: Reset a deletion limit
      description: *once
      requestBody: { required: true, content: { application/json: { schema: { $ref: "#/components/schemas/GuardReset" } } } }
      responses: *done
  /admin/v1/config:
    get:
      operationId: getConfig
      summary: The generation of the active configuration, and the last error
      responses: &config
        "200": { description: OK, content: { application/json: { schema: { $ref: "#/components/schemas/Config" } } } }
        default: *error
  /admin/v1/reload:
    post:
      operationId: reload
      summary: Reload the rules and certificates
      description: With invalid files the response is 422, and nothing changes.
      responses: *config
  /admin/v1/drain:
    post:
      operationId: drain
      summary: Shut down gracefully
      responses: { "202": { description: The shutdown has begun., content: *status }, default: *error }
components:
  securitySchemes:
    clientCertificate: { type: mutualTLS, description: Signed by admin.tls.clientCAFile. }
    bearerToken: { type: http, scheme: bearer, description: "Only with admin.tokenReview, and only for the read-only role." }
  responses:
    Error: { description: A Kubernetes Status with the reason., content: *status }
  schemas:
    Duration: { type: string, examples: [90s, 10m, 1h30m] }
    Status:
      type: object
      required: [kind, status, message, code]
      properties:
        kind: { type: string, enum: [Status] }
        apiVersion: { type: string, enum: [v1] }
        metadata: { type: object }
        status: { enum: [Success, Failure] }
        message: &string { type: string }
        reason: *string
        details: { type: object }
        code: &integer { type: integer }
        saved: { type: boolean, description: A breaker change was written to stateDir. }
        shared: { type: boolean, description: A breaker change was written to the store of the replicas. }
        warnings: *strings
        unknownClient: { type: string, description: The warning that no recent client has the breaker's name. }
    Config:
      type: object
      required: [generation]
      properties:
        generation: *integer
        rulesDigest: &digest { type: string, description: Equal on replicas with the same rule files. }
        lastError: { type: string, description: Why the last reload failed. The read-only role gets no details. }
        loadedAt: { type: integer, description: Unix time at which this generation was applied. }
        version: { type: string, description: The release of this process. }
        readOnly: { type: boolean, description: The caller has the read-only role. Absent after a reload. }
        restartNeeded: { type: boolean, description: The configuration file or the audit policy has changed since the start. }
        warnings: { type: array, items: *string, description: "After a reload, those of `sluice check`." }
    UpstreamErrorList:
      type: object
      required: [items]
      properties:
        items: { type: array, items: { type: object, properties: { cluster: *string, code: *integer, api: { type: string, description: "The API that returned it. Absent for the gateway's own response." }, request: { type: string, description: "The verb and resource, if an apiserver returned it for a resource." }, cause: *string, count: *integer } } }
        unverified: { type: integer, description: "Requests whose caller's review failed or timed out" }
        failingWrites:
          type: array
          description: Writes that have timed out or could not call a webhook every time since their last success.
          items: { type: object, properties: { cluster: *string, request: *string, count: *integer, clients: { type: array, items: *string, description: Up to three of them. }, webhook: *string } }
    RuleFiles:
      type: object
      required: [generation, digest, items]
      properties:
        generation: *integer
        digest: *digest
        items: { type: array, items: { type: object, properties: { file: *string, text: *string } } }
    OverloadList:
      type: object
      required: [items]
      properties: { items: { type: array, items: { $ref: "#/components/schemas/Overload" } } }
    Trip:
      type: object
      required: [scope, name, reason]
      additionalProperties: false
      properties:
        scope: &scope { enum: [cluster, rule, client, endpoint] }
        name: &name { type: string, description: "A cluster name, rule ID, user name (* matches any text) or endpoint URL." }
        reason: { type: string, description: Returned to rejected clients. }
        duration: *duration
        heartbeats: &heartbeats { enum: [spare, stop], default: spare }
        verbs: *strings
        resources: *strings
        namespaces: *strings
        userAgents: *strings
        allowUsers: *strings
        allowGroups: *strings
        clusters: *strings
        sources: *strings
        closeWatches: &close-watches { type: boolean, description: The trip also closes the open watches that it would reject. }
        stopAdmins: &stop-admins { type: boolean, description: A cluster breaker also rejects administrators. }
    Ramp:
      type: object
      required: [scope, name, from, over]
      additionalProperties: false
      properties:
        scope: *scope
        name: *name
        from: &percent { type: integer, minimum: 0, maximum: 100 }
        over: *duration
        reason: *string
    Reset:
      type: object
      required: [scope, name]
      additionalProperties: false
      properties: { scope: *scope, name: *name, reason: *string }
    BreakerList:
      type: object
      required: [items]
      properties: { items: { type: array, items: { $ref: "#/components/schemas/Breaker" } } }
    Breaker:
      type: object
      required: [scope, name, phase, admittingPercent, reason, by, sinceSeconds, refused]
      properties:
        scope: *scope
        name: *name
        phase: { enum: [open, half-open, ramp] }
        admittingPercent: *percent
        reason: *string
        by: { type: string, description: Who set it. Empty for an ejected endpoint. }
        sinceSeconds: *integer
        remainingSeconds: { type: integer, description: Until the phase ends by itself. }
        refused: *integer
        heartbeats: *heartbeats
        verbs: *strings
        resources: *strings
        namespaces: *strings
        userAgents: *strings
        allowUsers: *strings
        allowGroups: *strings
        clusters: *strings
        sources: *strings
        closeWatches: *close-watches
        stopAdmins: *stop-admins
    FlowList:
      type: object
      required: [items]
      properties: { items: { type: array, items: { $ref: "#/components/schemas/Flow" } } }
    Flow:
      type: object
      description: One rate rule in one cluster.
      required: [cluster, rule, mode, admitted]
      properties:
        cluster: *string
        rule: *string
        mode: { enum: [enforce, observe] }
        refuse: { enum: [busy, forbidden] }
        rate: &limit { type: string, description: "The configured limit, as text." }
        inFlightLimit: *limit
        longRunningLimit: *limit
        admitted: *integer
        refusedRate: *integer
        refusedInFlight: *integer
        refusedBreaker: *integer
        refusedAlways: *integer
        wouldRefuse: { type: integer, description: Requests that it would have rejected if enforced. }
        inFlight: *integer
        longRunning: *integer
        waited: *integer
        waiting: *integer
    EndpointList:
      type: object
      required: [items]
      properties: { items: { type: array, items: { $ref: "#/components/schemas/Endpoint" } } }
    Endpoint:
      type: object
      required: [cluster, endpoint, probe, breaker]
      properties:
        cluster: *string
        endpoint: *string
        version: { type: [string, "null"], description: "Its Kubernetes version, as of the last 15 seconds." }
        probe: { enum: [ready, unready, unjudged, unprobed, refusing] }
        probeFault: { type: [string, "null"], description: Why the health check fails. }
        probeFix: { type: [string, "null"], description: What to do about an endpoint that is down. }
        breaker: &phase { enum: [closed, open, half-open] }
        reads: *phase
        writes: *phase
        admittingPercent: *percent
        inFlight: *integer
        longRunning: *integer
        served: *integer
        failed: *integer
        connections: *integer
        connectionsOpened: *integer
    FeedList:
      type: object
      required: [items]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Feed" } }
        authorization: { type: array, items: { $ref: "#/components/schemas/CacheAuthorization" } }
        reads:
          type: array
          items:
            type: object
            required: [cluster, resource, hits, total]
            properties: { cluster: *string, resource: *string, hits: *integer, total: *integer }
        observing: { type: array, items: { $ref: "#/components/schemas/ObservingCache" } }
    ObservingCache:
      type: object
      required: [cluster, results, resultDifferences, decisions, decisionDifferences]
      properties:
        cluster: *string
        results: *integer
        resultDifferences: *integer
        decisions: *integer
        decisionDifferences: *integer
    CacheAuthorization:
      type: object
      required: [cluster, state, allowedLocally, reviews]
      properties:
        cluster: *string
        state: { enum: [ready, loading, unavailable, fallback] }
        error: *string
        allowedLocally: *integer
        reviews: *integer
    Feed:
      type: object
      required: [cluster, resource, version, encoding, state]
      properties:
        cluster: *string
        resource: *string
        version: *string
        encoding: { enum: [json, protobuf] }
        state: { enum: [ready, loading, reconnecting, lagging, unproven, tooLarge, unavailable] }
        reason: { enum: [guards, policy, demand, restart, draining] }
        error: *string
        endpoint: *string
        objects: *integer
        objectBytes: *integer
        heldBytes: *integer
        historyBytes: *integer
        compressedBytes: *integer
        resourceVersion: *string
        lagSeconds: *integer
        watchers: *integer
        slowWatchesClosed: *integer
        handovers: *integer
        hits: *integer
        misses: *integer
        relists: *integer
        verifications: *integer
        mismatches: *integer
        barrier: { type: string, description: probe or metastore. }
    BinList:
      type: object
      required: [items]
      properties:
        enabled: { type: boolean, description: Whether any cluster has a recycle bin that is on. }
        items: { type: array, items: { $ref: "#/components/schemas/BinBatch" } }
    BinBatch:
      type: object
      required: [id, cluster, user, userAgent, source, time, objects, kinds, notSaved, bytes]
      properties:
        id: *string
        cluster: *string
        user: *string
        userAgent: *string
        source: { type: string, description: "The client's address, or `webhook`." }
        time: { type: string, format: date-time }
        objects: *integer
        kinds: { type: object, additionalProperties: *integer }
        notSaved: *integer
        bytes: *integer
        impersonator: { type: string, description: "The real caller, if the user was impersonated." }
        names: { type: array, items: *string, description: "Up to ten objects that its requests named. Not for the read-only role." }
    BinPurge:
      type: object
      required: [id]
      properties:
        id: *string
        reason: { type: string, description: For the audit log. }
    BinLine:
      type: object
      required: [group, version, resource, kind, namespace, name, user, userAgent, source, time, auditID]
      properties:
        group: *string
        version: *string
        resource: *string
        kind: *string
        namespace: *string
        name: { type: string, description: "`*` if a whole resource or API group was not saved." }
        user: *string
        userAgent: *string
        source: *string
        time: { type: string, format: date-time }
        auditID: *string
        impersonator: *string
        clusterID: { type: string, description: The UID of the cluster's kube-system namespace. }
        object: { type: object }
        notSaved: { type: string, description: Why there is no object. }
    BinName:
      type: object
      required: [group, resource, kind, namespace, name]
      properties:
        group: *string
        resource: *string
        kind: { type: string, description: Empty if the object could not be read. }
        namespace: *string
        name: { type: string, description: "`*` if a whole resource or API group was not saved." }
        notSaved: { type: string, description: Why it was not saved. }
    BinVolumeList:
      type: object
      required: [items]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/BinVolume" } }
    BinVolume:
      type: object
      required: [name, claimNamespace, claimName]
      properties:
        name: *string
        claimNamespace: *string
        claimName: *string
        until: { type: string, format: date-time, description: It is kept at least until then. }
    GuardList:
      type: object
      required: [items, overrides, denials]
      properties:
        items: { type: array, items: { $ref: "#/components/schemas/Guard" } }
        overrides: { type: array, items: { $ref: "#/components/schemas/GrantedOverride" } }
        denials: { type: array, items: { $ref: "#/components/schemas/GuardDenial" }, description: "The latest 20 of each guard since the process started, newest first." }
        shared: { type: array, items: *string, description: "The clusters whose counts, latches and overrides this replica shares." }
        sharedErrors: { type: object, additionalProperties: *string, description: "By cluster, why the shared state is unavailable." }
    Guard:
      type: object
      required: [cluster, name, kind, mode, denied, wouldDeny, overridden]
      properties:
        cluster: *string
        name: *string
        kind: *string
        mode: { enum: [enforce, observe, "off"] }
        denied: *integer
        wouldDeny: *integer
        overridden: *integer
        latch: { type: object, properties: { sinceMs: *integer, reason: *string, user: *string } }
    GrantedOverride:
      type: object
      properties:
        cluster: *string
        action: &action { enum: [delete, update] }
        resource: *string
        namespace: *string
        name: *string
        user: &user { type: [string, "null"], description: The only user who can use it. }
        grantedBy: *string
        reason: *string
        expiresMs: *integer
        used: { type: boolean }
    GuardDenial:
      type: object
      required: [cluster, guard, observed, user, action, resource, namespace, name, count, firstMs, lastMs]
      properties:
        cluster: *string
        guard: *string
        observed: { type: boolean, description: "The guard only observes, and would have denied it." }
        user: { type: string, description: "The caller, after impersonation." }
        action: *action
        resource: { type: string, examples: [deployments.apps/scale] }
        namespace: { type: string, description: Empty for the read-only role. }
        name: { type: string, description: "`*` for a collection, and `(hidden)` for the read-only role." }
        count: { type: integer, description: How often this user tried this change. }
        firstMs: *integer
        lastMs: *integer
    GuardOverride:
      type: object
      required: [cluster, action, resource, name, reason]
      additionalProperties: false
      properties:
        cluster: *string
        action: *action
        resource: { type: string, examples: [deployments.apps] }
        namespace: *string
        name: { type: string, description: "The object, or * for one collection delete." }
        user: *user
        reason: *string
        ttl: *duration
        local: { type: boolean, description: "For this replica only, even if it shares its state." }
    GuardReset:
      type: object
      required: [cluster, name]
      additionalProperties: false
      properties: { cluster: *string, name: *string, reason: *string }
