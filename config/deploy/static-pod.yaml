# For a kubeadm control-plane node: copy to /etc/kubernetes/manifests/sluice.yaml.
# docs/deployment.md says how to prepare /etc/sluice and /var/lib/sluice.
apiVersion: v1
kind: Pod
metadata:
  name: sluice
  namespace: kube-system
  labels:
    component: sluice
    tier: control-plane
spec:
  # The pod network depends on the API, so the gateway cannot depend on it.
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  automountServiceAccountToken: false
  # Longer than shutdownDelay plus drainTimeout.
  terminationGracePeriodSeconds: 90
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    seccompProfile: { type: RuntimeDefault }
  containers:
  - name: sluice
    image: sluice:0.2.0   # replace with your image, such as localhost/sluice:0.2.0
    args: [run, --config, /etc/sluice/sluice.yaml]
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities: { drop: [ALL] }
    resources:
      requests: { cpu: 250m, memory: 512Mi }
      # Sluice sheds load before it reaches this. Set it to what `sluice init` printed.
      limits: { memory: 2560Mi }
    startupProbe:
      httpGet: { scheme: HTTPS, host: 127.0.0.1, port: 9443, path: /livez }
      periodSeconds: 2
      failureThreshold: 120
    livenessProbe:
      httpGet: { scheme: HTTPS, host: 127.0.0.1, port: 9443, path: /livez }
      timeoutSeconds: 15
      failureThreshold: 8
    readinessProbe:
      httpGet: { scheme: HTTPS, host: 127.0.0.1, port: 9443, path: /readyz }
      periodSeconds: 2
      timeoutSeconds: 5
    volumeMounts:
    - { name: config, mountPath: /etc/sluice, readOnly: true }
    - { name: state, mountPath: /var/lib/sluice }
  volumes:
  - name: config
    hostPath: { path: /etc/sluice, type: Directory }
  - name: state
    hostPath: { path: /var/lib/sluice, type: Directory }
