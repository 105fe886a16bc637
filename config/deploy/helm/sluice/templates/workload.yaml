{{- $inCluster := include "sluice.inCluster" . }}
{{- $hostNetwork := and .Values.hostNetwork (not $inCluster) }}
{{- $role := "node-role.kubernetes.io/control-plane" }}
{{- $nodeSelector := deepCopy (.Values.nodeSelector | default dict) }}
{{- $onControlPlane := and (hasKey $nodeSelector $role) (not $inCluster) }}
{{- /* kubeadm leaves the label empty, and k3s and RKE2 set it to "true", so an affinity selects it. */}}
{{- if not (get $nodeSelector $role) }}
{{- $_ := unset $nodeSelector $role }}
{{- end }}
{{- $perNode := and $hostNetwork $onControlPlane (not (hasKey .Values "replicas")) }}
{{- $replicas := hasKey .Values "replicas" | ternary .Values.replicas 2 | int }}

{{- $tolerations := list }}
{{- if hasKey .Values "tolerations" }}
{{- $tolerations = .Values.tolerations }}
{{- else if $perNode }}
{{- $tolerations = list (dict "operator" "Exists") }}
{{- else if not $inCluster }}
{{- $tolerations = list (dict "key" $role "operator" "Exists" "effect" "NoSchedule") }}
{{- end }}
{{- /* A node is not ready until its network plugin has reached the kubernetes Service. */}}
{{- if and .Values.publishService (not (has (dict "operator" "Exists") $tolerations)) }}
{{- range list "not-ready" "network-unavailable" }}
{{- $tolerations = append $tolerations (dict "key" (print "node.kubernetes.io/" .) "operator" "Exists") }}
{{- end }}
{{- end -}}

apiVersion: apps/v1
kind: {{ $perNode | ternary "DaemonSet" "Deployment" }}
metadata:
  name: {{ include "sluice.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "sluice.selector" . | nindent 6 }}
  # For kube-proxy and load balancers to notice a new pod before the next one stops.
  minReadySeconds: 5
  {{- if $perNode }}
  updateStrategy:
  {{- else }}
  replicas: {{ $replicas }}
  strategy:
  {{- end }}
    {{- if $hostNetwork }}
    # A new pod needs the ports of an old one.
    rollingUpdate: { maxSurge: 0, maxUnavailable: 1 }
    {{- else }}
    rollingUpdate: { maxSurge: 1, maxUnavailable: 0 }
    {{- end }}
  template:
    metadata:
      labels: {{- include "sluice.labels" . | nindent 8 }}
      annotations:
        # Not the rules, which reload.
        checksum/config: {{ include "sluice.config" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      hostNetwork: {{ $hostNetwork }}
      {{- if $inCluster }}
      serviceAccountName: {{ include "sluice.name" . }}
      {{- end }}
      {{- if hasKey .Values "priorityClassName" }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      {{- else if not $inCluster }}
      priorityClassName: system-cluster-critical
      {{- end }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson $nodeSelector }}
      tolerations: {{ toJson $tolerations }}
      {{- if $onControlPlane }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{ key: {{ $role }}, operator: Exists }]
      {{- end }}
      {{- if not $perNode }}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {{- include "sluice.selector" . | nindent 12 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: { type: RuntimeDefault }
      containers:
      - name: sluice
        image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
        imagePullPolicy: {{ .Values.image.pullPolicy }}
        args: [run, --config, /etc/sluice/config/sluice.yaml]
        ports:
        - { name: https, containerPort: {{ .Values.ports.gateway }} }
        - { name: admin, containerPort: {{ .Values.ports.admin }} }
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: { drop: [ALL] }
        resources: {{ toJson .Values.resources }}
        startupProbe:
          httpGet: { scheme: HTTPS, port: admin, path: /livez }
          periodSeconds: 2
          failureThreshold: 120
        livenessProbe:
          httpGet: { scheme: HTTPS, port: admin, path: /livez }
          timeoutSeconds: 15
          failureThreshold: 8
        readinessProbe:
          httpGet: { scheme: HTTPS, port: admin, path: /readyz }
          periodSeconds: 2
          timeoutSeconds: 5
        volumeMounts:
        - { name: config, mountPath: /etc/sluice/config, readOnly: true }
        - { name: rules, mountPath: /etc/sluice/rules, readOnly: true }
        - { name: tls, mountPath: /etc/sluice/tls, readOnly: true }
        - { name: state, mountPath: /etc/sluice/state }
        {{- if $inCluster }}
        - { name: account, mountPath: /etc/sluice/account, readOnly: true }
        {{- end }}
      volumes:
      {{- if $inCluster }}
      - name: account
        projected:
          sources:
          # The lifetime of every pod's token. Apiservers extend it, so it outlasts a failed renewal.
          - serviceAccountToken: { path: token, expirationSeconds: 3607 }
          - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
      {{- end }}
      - name: config
        configMap: { name: {{ include "sluice.name" . }}-config }
      - name: rules
        configMap: { name: {{ include "sluice.name" . }}-rules }
      - name: tls
        secret: { secretName: {{ .Values.tlsSecret | quote }}, defaultMode: 288 } # 0440
      - name: state
        {{- .Values.stateVolume | default (dict "emptyDir" dict) | toYaml | nindent 8 }}
{{- if and (not $perNode) (gt $replicas 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "sluice.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # A pod that does not work must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "sluice.selector" . | nindent 6 }}
{{- end }}
