{{/* What the values mean for the workload, as JSON. */}}
{{- define "sluice.layout" -}}
{{- $inCluster := include "sluice.inCluster" . }}
{{- $hostNetwork := and .Values.hostNetwork (not $inCluster) }}
{{- $onControlPlane := and (hasKey (.Values.nodeSelector | default dict) "node-role.kubernetes.io/control-plane") (not $inCluster) }}
{{- $kind := "Deployment" }}
{{- if .Values.stateClaim }}
{{- $kind = "StatefulSet" }}
{{- else if and $hostNetwork $onControlPlane (not (hasKey .Values "replicas")) }}
{{- $kind = "DaemonSet" }}
{{- end }}
{{- $state := .Values.stateVolume | default dict }}
{{- if not (or $state .Values.stateClaim) }}
{{- /* The host network allows one replica on a node, so a directory there is its own. */}}
{{- $hostPath := dict "path" (print "/var/lib/sluice-chart/" (include "sluice.globalName" .)) "type" "DirectoryOrCreate" }}
{{- $state = $hostNetwork | ternary (dict "hostPath" $hostPath) (dict "emptyDir" dict) }}
{{- end }}
{{- $replicas := hasKey .Values "replicas" | ternary .Values.replicas 2 | int }}
{{- toJson (dict "kind" $kind "replicas" $replicas "hostNetwork" $hostNetwork "onControlPlane" $onControlPlane "state" $state) }}
{{- end }}

{{- define "sluice.image" -}}
{{- $version := print ":" (.Values.image.tag | default .Chart.AppVersion) }}
{{- with .Values.image.digest }}
{{- $version = print "@" . }}
{{- end -}}
image: {{ print .Values.image.repository $version | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- end }}

{{- define "sluice.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{/* The pod's fields that the gateway and the check before an upgrade share. */}}
{{- define "sluice.podSettings" -}}
{{- $inCluster := include "sluice.inCluster" . }}
{{- $layout := include "sluice.layout" . | fromJson }}
{{- $role := "node-role.kubernetes.io/control-plane" }}
{{- $nodeSelector := merge (deepCopy (.Values.nodeSelector | default dict)) (dict "kubernetes.io/os" "linux") }}
{{- /* kubeadm leaves the label empty, and k3s and RKE2 set it to "true", so an affinity selects it. */}}
{{- if not (get $nodeSelector $role) }}
{{- $_ := unset $nodeSelector $role }}
{{- end }}

{{- $tolerations := list }}
{{- if hasKey .Values "tolerations" }}
{{- $tolerations = .Values.tolerations }}
{{- else if eq $layout.kind "DaemonSet" }}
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

automountServiceAccountToken: false
hostNetwork: {{ $layout.hostNetwork }}
{{- if hasKey .Values "priorityClassName" }}
priorityClassName: {{ .Values.priorityClassName | quote }}
{{- else if not $inCluster }}
priorityClassName: system-cluster-critical
{{- end }}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson $nodeSelector }}
tolerations: {{ toJson $tolerations }}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  # Otherwise every start makes the state's private files readable for the group.
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
{{- end }}

{{/* The given affinity, narrowed to control-plane nodes if the pods belong there. As JSON. */}}
{{- define "sluice.affinity" -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) }}
{{- if (include "sluice.layout" . | fromJson).onControlPlane }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $role := dict "key" "node-role.kubernetes.io/control-plane" "operator" "Exists" }}
{{- /* A node needs to match only one term, so each gets the expression. */}}
{{- $terms := dig "nodeAffinity" $required "nodeSelectorTerms" list $affinity | default (list dict) }}
{{- range $terms }}
{{- $_ := set . "matchExpressions" (append (.matchExpressions | default list) $role) }}
{{- end }}
{{- $_ := set $affinity "nodeAffinity" (set ($affinity.nodeAffinity | default dict) $required (dict "nodeSelectorTerms" $terms)) }}
{{- end }}
{{- toJson $affinity }}
{{- end }}

{{/* The source of /etc/sluice/tls: tlsSecret, and over it the files of certificateSecrets. */}}
{{- define "sluice.tlsVolume" -}}
{{- $inCluster := include "sluice.inCluster" . }}
{{- $secrets := .Values.certificateSecrets | default dict }}
{{- if or $secrets.server $secrets.admin $secrets.gateway -}}
projected:
  defaultMode: 288 # 0440
  sources:
  - secret:
      name: {{ .Values.tlsSecret | quote }}
      optional: {{ and $inCluster $secrets.server $secrets.admin | empty | not }}
  {{- range $key, $file := dict "server" "server" "admin" "admin-server" "gateway" "gateway" }}
  {{- with get $secrets $key }}
  - secret:
      name: {{ quote . }}
      items:
      - { key: tls.crt, path: {{ $file }}.crt }
      - { key: tls.key, path: {{ $file }}.key }
      {{- if eq $key "admin" }}
      - { key: ca.crt, path: admin-ca.crt }
      {{- else if $inCluster }}
      - { key: ca.crt, path: ca.crt }
      {{- end }}
  {{- end }}
  {{- end }}
{{- else -}}
secret: { secretName: {{ .Values.tlsSecret | quote }}, defaultMode: 288 } # 0440
{{- end }}
{{- end }}

{{- define "sluice.volumeMounts" -}}
- { name: config, mountPath: /etc/sluice/config, readOnly: true }
- { name: rules, mountPath: /etc/sluice/rules, readOnly: true }
- { name: tls, mountPath: /etc/sluice/tls, readOnly: true }
- { name: state, mountPath: /etc/sluice/state }
{{- if include "sluice.inCluster" . }}
- { name: account, mountPath: /etc/sluice/account, readOnly: true }
{{- end }}
{{- range .Values.extraVolumeMounts }}
- {{ toJson . }}
{{- end }}
{{- end }}
