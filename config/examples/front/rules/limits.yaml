apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata:
  name: everywhere
spec:
  cluster: "*"
  rules:
  # What keeps nodes alive is never limited.
  - name: heartbeats
    match:
      groups: [system:nodes]
      verbs: [get, update, patch]
      resources: [leases.coordination.k8s.io, nodes/status]
    exempt: true
  # An operator that cannot renew its leader lease exits.
  - name: leader-election
    match:
      groups: [system:authenticated]
      verbs: [get, create, update, patch]
      resources: [leases.coordination.k8s.io]
    exempt: true
  - name: control-plane
    match:
      users:
      - system:kube-controller-manager
      - system:kube-scheduler
      # With --use-service-account-credentials, each controller has an account of its own.
      # A pattern would also exempt the add-ons in kube-system.
      - system:serviceaccount:kube-system:attachdetach-controller
      - system:serviceaccount:kube-system:bootstrap-signer
      - system:serviceaccount:kube-system:certificate-controller
      - system:serviceaccount:kube-system:cloud-node-controller
      - system:serviceaccount:kube-system:cloud-provider
      - system:serviceaccount:kube-system:clusterrole-aggregation-controller
      - system:serviceaccount:kube-system:cronjob-controller
      - system:serviceaccount:kube-system:daemon-set-controller
      - system:serviceaccount:kube-system:deployment-controller
      - system:serviceaccount:kube-system:device-taint-eviction-controller
      - system:serviceaccount:kube-system:disruption-controller
      - system:serviceaccount:kube-system:endpoint-controller
      - system:serviceaccount:kube-system:endpointslice-controller
      - system:serviceaccount:kube-system:endpointslicemirroring-controller
      - system:serviceaccount:kube-system:ephemeral-volume-controller
      - system:serviceaccount:kube-system:evictionrequest-controller
      - system:serviceaccount:kube-system:expand-controller
      - system:serviceaccount:kube-system:generic-garbage-collector
      - system:serviceaccount:kube-system:horizontal-pod-autoscaler
      - system:serviceaccount:kube-system:imperative-eviction-responder-controller
      - system:serviceaccount:kube-system:job-controller
      - system:serviceaccount:kube-system:kube-apiserver-serving-clustertrustbundle-publisher
      - system:serviceaccount:kube-system:kube-service-serving-signer
      - system:serviceaccount:kube-system:leader-election-controller
      - system:serviceaccount:kube-system:legacy-service-account-token-cleaner
      - system:serviceaccount:kube-system:namespace-controller
      - system:serviceaccount:kube-system:node-controller
      - system:serviceaccount:kube-system:persistent-volume-binder
      - system:serviceaccount:kube-system:pod-garbage-collector
      - system:serviceaccount:kube-system:podcertificaterequestcleaner
      - system:serviceaccount:kube-system:podgroup-protection-controller
      - system:serviceaccount:kube-system:pv-protection-controller
      - system:serviceaccount:kube-system:pvc-protection-controller
      - system:serviceaccount:kube-system:replicaset-controller
      - system:serviceaccount:kube-system:replication-controller
      - system:serviceaccount:kube-system:resource-claim-controller
      - system:serviceaccount:kube-system:resourcepoolstatusrequest-controller
      - system:serviceaccount:kube-system:resourcequota-controller
      - system:serviceaccount:kube-system:root-ca-cert-publisher
      - system:serviceaccount:kube-system:route-controller
      - system:serviceaccount:kube-system:selinux-warning-controller
      - system:serviceaccount:kube-system:service-account-controller
      - system:serviceaccount:kube-system:service-cidrs-controller
      - system:serviceaccount:kube-system:service-controller
      - system:serviceaccount:kube-system:statefulset-controller
      - system:serviceaccount:kube-system:storage-version-garbage-collector
      - system:serviceaccount:kube-system:storage-version-migrator-controller
      - system:serviceaccount:kube-system:token-cleaner
      - system:serviceaccount:kube-system:ttl-after-finished-controller
      - system:serviceaccount:kube-system:ttl-controller
      - system:serviceaccount:kube-system:validatingadmissionpolicy-status-controller
      - system:serviceaccount:kube-system:volumeattributesclass-protection-controller
    exempt: true
---
apiVersion: sluice.io/v1alpha1
kind: RateRules
metadata:
  name: default
spec:
  cluster: prod
  rules:
  # All pods of a DaemonSet have one user name, so each source address is counted separately.
  - name: noisy-lists
    match:
      groups: [-system:masters, -system:nodes]
      verbs: [list]
      resources: [pods, events, deployments.apps]
    rate: { perSecond: 10, burst: 20, key: [user, sourceAddress] }
    inFlight: { max: 5, key: [user, sourceAddress] }
    longRunning: { max: 500, key: [user, sourceAddress] }
  - name: secrets-of-the-system
    match:
      resources: [secrets]
      namespaces: [kube-system]
      userAgents: ["-kube-controller-manager/*", "-kube-scheduler/*"]
    mode: observe
    rate: { perSecond: 1, key: [user, verb] }
  - name: scrapers
    match:
      nonResourcePaths: ["/metrics", "/metrics/*", "-/metrics/slis"]
    inFlight: { max: 2, key: [] }
  - name: service-accounts
    match: { groups: [system:serviceaccounts] }
    rate: { perSecond: 200, burst: 400, key: [user, sourceAddress] }
  - name: everybody
    match:
      users: ["*", "-system:kube-*", "-system:apiserver"]
    rate: { perSecond: 200, burst: 400 }
---
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata:
  name: default
spec:
  cluster: prod
