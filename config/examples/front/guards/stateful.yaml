# Guards for stateful services. Copy this file into rules/ to enable them; see docs/guards.md.
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: { name: stateful }
spec:
  cluster: prod
  guards:
  - name: budgets
    disruptionBudget: {}

  # Many nodes that go silent at once are more likely cut off than dead. Their pods may still be
  # running, so replacing them risks split brain.
  - name: silent-nodes
    match:
      users: ["system:serviceaccount:kube-system:node-controller", "system:kube-controller-manager"]
      labels: [sluice.io/critical=true]
    deletionLimit: { resources: [pods], max: 3, per: 30m }

  # A pod on a silent node may still write, so its name stays taken until the machine is off.
  - name: fence-pods
    match: { resources: [pods] }
    fenceBeforeDelete: {}

  # These callers let a Node go only once its machine is gone. They do not promise that for pods.
  - name: fence-nodes
    match:
      resources: [nodes]
      users:
      - "-system:serviceaccount:kube-system:node-controller"
      - "-system:serviceaccount:kube-system:*cloud-controller-manager"
      - "-system:cloud-controller-manager"
      - "-cloud-controller-manager"
      - "-k3s-cloud-controller-manager"
      - "-rke2-cloud-controller-manager"
      - "-system:serviceaccount:kube-system:karpenter"
      - "-system:serviceaccount:karpenter:karpenter"
    fenceBeforeDelete: {}

  - name: remove-one-shard
    match: { resources: [statefulsets.apps] }
    cel:
      message: remove one shard at a time, and only while all are ready
      expression: >
        object.spec.replicas >= oldObject.spec.replicas ||
        (object.spec.replicas == oldObject.spec.replicas - 1 &&
         oldObject.status.replicas == oldObject.spec.replicas &&
         oldObject.status.?readyReplicas.orValue(0) == oldObject.spec.replicas)

  - name: roll-one-shard
    match: { resources: [statefulsets.apps] }
    cel:
      message: lower the rollout partition by one shard at a time
      expression: >
        object.spec.updateStrategy.?rollingUpdate.?partition.orValue(0) >=
        oldObject.spec.updateStrategy.?rollingUpdate.?partition.orValue(0) - 1

  - name: keep-the-leader
    match: { resources: [pods] }
    cel:
      operations: [delete]
      message: move the leadership before you delete this pod
      expression: oldObject.metadata.labels[?'role'].orValue('') != 'leader'

  - name: office-hours
    changeWindow:
      fields: [image, env]
      timeZone: Europe/Berlin
      windows:
      - { days: [Mon, Tue, Wed, Thu], from: "09:00", to: "16:00" }
