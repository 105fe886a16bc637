# The watch cache for the gateway suites:
#   make conformance PART="kubectl e2e" RULES=e2e/conformance/cache.yaml COMPONENTS=gateway
apiVersion: sluice.io/v1alpha1
kind: CachePolicy
metadata: { name: common }
spec:
  cluster: main
  verifyEvery: 1m
  forwardBelow: 0B    # the suites' lists are all small
  resources:
  - configmaps
  - endpoints
  - limitranges
  - namespaces
  - nodes
  - persistentvolumeclaims
  - persistentvolumes
  - pods
  - podtemplates
  - replicationcontrollers
  - resourcequotas
  - secrets
  - serviceaccounts
  - services
  - customresourcedefinitions.apiextensions.k8s.io
  - controllerrevisions.apps
  - daemonsets.apps
  - deployments.apps
  - replicasets.apps
  - statefulsets.apps
  - cronjobs.batch
  - jobs.batch
  - leases.coordination.k8s.io
  - endpointslices.discovery.k8s.io
  - poddisruptionbudgets.policy
  - clusterrolebindings.rbac.authorization.k8s.io
  - clusterroles.rbac.authorization.k8s.io
  - rolebindings.rbac.authorization.k8s.io
  - roles.rbac.authorization.k8s.io
