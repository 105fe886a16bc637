# Objects that cannot be created again exactly as they were saved.
apiVersion: v1
kind: ConfigMap
metadata: {name: settings}
data: {colour: blue}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: replaced}
data: {version: old}
---
apiVersion: v1
kind: Service
metadata: {name: displaced}
spec:
  type: NodePort
  clusterIP: 10.0.0.10
  ports: [{name: taken, port: 80, nodePort: 30010}, {name: free, port: 81, nodePort: 30011}]
---
apiVersion: v1
kind: Secret
metadata:
  name: robot
  annotations: {kubernetes.io/service-account.name: robot}
type: kubernetes.io/service-account-token
---
# After its token, which the token controller would otherwise delete first.
apiVersion: v1
kind: ServiceAccount
metadata: {name: robot}
---
apiVersion: batch/v1
kind: Job
metadata: {name: paused}
spec:
  suspend: true
  template:
    spec:
      restartPolicy: Never
      containers: [{name: app, image: "app:1"}]
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: ledger}
spec:
  capacity: {storage: 1Gi}
  accessModes: [ReadWriteOnce]
  persistentVolumeReclaimPolicy: Retain
  storageClassName: ledger
  csi: {driver: disk.example.com, volumeHandle: ledger}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: ledger}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: ledger
  resources: {requests: {storage: 1Gi}}
