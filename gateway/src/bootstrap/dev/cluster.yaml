# Written by `sluice run --dev --apiservers` at each start.
apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: {name: local}
spec:
  default: true
  tls: {caFile: ../pki/ca.crt}
  credentials: {clientCertFile: ../pki/gateway.crt, clientKeyFile: ../pki/gateway.key}
  identity: {mode: impersonate}
  clients:
    clientCAFile: ../pki/ca.crt
    clientCAProbes: [{certFile: ../pki/gateway.crt, keyFile: ../pki/gateway.key}]
    reauthorize: {}    # as at the embedded API server, a watch ends with its permission
  endpoints:
