apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "sluice.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {{- include "sluice.selector" . | nindent 6 }}
  strategy:
    {{- if .Values.hostNetwork }}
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
      hostNetwork: {{ .Values.hostNetwork }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {{- include "sluice.selector" . | nindent 12 }}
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
      volumes:
      - name: config
        configMap: { name: {{ include "sluice.name" . }}-config }
      - name: rules
        configMap: { name: {{ include "sluice.name" . }}-rules }
      - name: tls
        secret: { secretName: {{ .Values.tlsSecret | quote }}, defaultMode: 288 } # 0440
      - name: state
        {{- .Values.stateVolume | default (dict "emptyDir" dict) | toYaml | nindent 8 }}
{{- if gt (int .Values.replicas) 1 }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "sluice.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sluice.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "sluice.selector" . | nindent 6 }}
{{- end }}
