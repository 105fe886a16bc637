# The contents of a namespace. SHOP stands for its name.
apiVersion: v1
kind: PersistentVolume
metadata: {name: SHOP}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: SHOP
  csi: {driver: disk.example.com, volumeHandle: SHOP}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data, namespace: SHOP}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: SHOP
  resources: {requests: {storage: 1Gi}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: default, namespace: SHOP}
imagePullSecrets: [{name: password}]
---
apiVersion: v1
kind: Secret
metadata: {name: password, namespace: SHOP}
data: {password: aHVudGVyMg==}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: SHOP}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: SHOP}
spec:
  replicas: 2
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      containers: [{name: app, image: "app:1"}]
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
