apiVersion: sluice.io/v1alpha1
kind: UpstreamCluster
metadata: { name: prod }
spec:
  default: true
  endpoints: [{ url: "https://10.0.0.1:6443" }]
  tls: { caFile: ../tls/prod-ca.crt }
  credentials: { clientCertFile: ../tls/prod-client.crt, clientKeyFile: ../tls/prod-client.key }
  identity: { mode: impersonate }
  clients: { clientCAFile: ../tls/prod-client-ca.crt }
