apiVersion: apps/v1
kind: Deployment
metadata: {name: released}
spec:
  replicas: 2
  selector:
    matchLabels: {app: released}
  template:
    metadata:
      labels: {app: released}
    spec:
      containers:
      - {name: app, image: "app:{{ .Release.Revision }}"}
---
apiVersion: v1
kind: Service
metadata: {name: released}
spec:
  selector: {app: released}
  ports: [{port: 80}]
---
# Each upgrade has to remove the previous key, which works only while Helm manages that field.
apiVersion: v1
kind: ConfigMap
metadata: {name: released}
data:
  revision-{{ .Release.Revision }}: current
