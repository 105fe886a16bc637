# Helm deletes the previous hook before it creates this one. The Job inherits the pod's labels.
apiVersion: batch/v1
kind: Job
metadata:
  name: migration
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
spec:
  template:
    metadata:
      labels: {app: migration, sluice.io/critical: "true"}
    spec:
      nodeSelector: {kubernetes.io/hostname: steady}
      restartPolicy: Never
      containers:
      - {name: app, image: "{{ .Values.image }}"}
