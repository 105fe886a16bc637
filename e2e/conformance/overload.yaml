# The default overload policy, for `make conformance RULES=e2e/conformance/overload.yaml`.
apiVersion: sluice.io/v1alpha1
kind: OverloadPolicy
metadata: { name: default }
spec: { cluster: main }
