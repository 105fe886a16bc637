{{- /* What `sluice check --print-admission` prints, derived from the same rules. */}}
{{- if .Values.admissionPolicy }}
{{- $modes := list }}
{{- range (include "sluice.objects" (include "sluice.rules" . | fromYaml) | fromJson).items }}
{{- if and (eq (toString .kind) "Guards") (has (.spec).cluster (list "*" $.Values.cluster.name)) }}
{{- range .spec.guards }}
{{- $otherLabels := without ((.match).labels | default list) "sluice.io/critical=true" }}
{{- if and (hasKey . "cascadingDelete") (not $otherLabels) (not (.match).allObjects) }}
{{- $modes = append $modes (dig "mode" "enforce" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- if not $modes }}
{{- fail "admissionPolicy needs a cascadingDelete guard for the label sluice.io/critical=true; add --set-file rules.guards=site/rules/guards.yaml" }}
{{- end }}
{{- if or (has "enforce" $modes) (has "observe" $modes) }}
{{- $name := print (include "sluice.globalName" .) "-critical" }}
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels:
    app.kubernetes.io/component: sluice-critical
    {{- include "sluice.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    matchPolicy: Equivalent
    namespaceSelector: {}
    objectSelector:
      matchLabels: {sluice.io/critical: "true"}
    resourceRules:
    - operations: [DELETE]
      apiGroups: [""]
      apiVersions: [v1]
      resources: [namespaces, persistentvolumeclaims, persistentvolumes]
      scope: "*"
    - operations: [DELETE]
      apiGroups: [apiextensions.k8s.io]
      apiVersions: [v1]
      resources: [customresourcedefinitions]
      scope: "*"
  validations:
  # A deletion that has begun must be able to finish.
  - expression: has(oldObject.metadata.deletionTimestamp)
    reason: Forbidden
    messageExpression: >-
      'it is protected by a label. Without that, Kubernetes deletes it with its data if its owner or
      namespace was deleted. If a guard denies the next step, follow its message.
      To remove the label, run: kubectl label ' + request.resource.resource + ' ' + oldObject.metadata.name
      + (request.resource.resource == 'persistentvolumeclaims' ? ' -n ' + request.namespace : '')
      + ' sluice.io/critical-'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels:
    app.kubernetes.io/component: sluice-critical
    {{- include "sluice.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: {{ has "enforce" $modes | ternary "[Deny]" "[Warn, Audit]" }}
{{- end }}
{{- end }}
