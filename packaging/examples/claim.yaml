# A claim that the chart does not list, for platforms that want pvc://qwen3/. Creating a PersistentVolume needs rights in the whole cluster.
apiVersion: v1
kind: PersistentVolume
metadata: {name: team-qwen3}
spec:
  capacity: {storage: 1Ti} # required, and not enforced
  accessModes: [ReadOnlyMany]
  claimRef: {namespace: inference, name: qwen3}
  csi:
    driver: ossc
    volumeHandle: team-qwen3 # unique in the cluster
    readOnly: true
    # The attributes of any volume. A private model needs `identity: pod`, or a nodePublishSecretRef with its namespace.
    volumeAttributes: {from: hf://Qwen/Qwen3-8B}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: qwen3, namespace: inference}
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  volumeName: team-qwen3
  resources: {requests: {storage: 1Ti}}
