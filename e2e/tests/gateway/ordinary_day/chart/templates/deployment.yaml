apiVersion: apps/v1
kind: Deployment
metadata:
  name: released
  labels: {sluice.io/critical: "true"}
spec:
  replicas: 2
  selector:
    matchLabels: {app: released}
  template:
    metadata:
      labels: {app: released, sluice.io/critical: "true"}
    spec:
      nodeSelector: {kubernetes.io/hostname: steady}
      containers:
      - {name: app, image: "{{ .Values.image }}"}
