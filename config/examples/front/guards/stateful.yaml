# Guards for stateful services. Copy this file into rules/ to enable them; see docs/guard-recipes.md.
apiVersion: sluice.io/v1alpha1
kind: Guards
metadata: { name: stateful }
spec:
  cluster: "*"
  guards:
  - name: budgets
    disruptionBudget: {}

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

  # A leader that is not Ready cannot hand over, and must be replaceable.
  - name: keep-the-leader
    match: { resources: [pods] }
    cel:
      operations: [delete]
      message: move the leadership before you delete this pod
      expression: >
        oldObject.metadata.labels[?'role'].orValue('') != 'leader' ||
        !oldObject.status.?conditions.orValue([]).exists(c, c.type == 'Ready' && c.status == 'True')

  - name: office-hours
    changeWindow:
      fields: [image, env]
      timeZone: Europe/Berlin
      windows:
      - { days: [Mon, Tue, Wed, Thu], from: "09:00", to: "16:00" }
