# KServe mounts the claim at /mnt/models. `storageUri` is all that a service needs.
apiVersion: serving.kserve.io/v1beta1
kind: InferenceService
metadata:
  name: qwen3
spec:
  predictor:
    securityContext: {seccompProfile: {type: RuntimeDefault}}
    model:
      modelFormat: {name: huggingface}
      storageUri: pvc://qwen3/
      args: [--model_name=qwen3]
      resources: {limits: {nvidia.com/gpu: 1}}
---
# Optional: a storage initializer that waits until the model is complete, for all services with `ossc://`. It downloads
# nothing, so a service has the claim as the volume into which KServe would download.
apiVersion: serving.kserve.io/v1alpha1
kind: ClusterStorageContainer
metadata:
  name: ossc
spec:
  workloadType: initContainer
  supportedUriFormats: [{prefix: "ossc://"}]
  container:
    name: storage-initializer
    image: busybox
    # KServe adds the arguments: the URI and /mnt/models.
    command: [sh, -c, 'ls "$1"/* && find "$1" -name .ossc -prune -o -type f -exec cat {} + >/dev/null']
    securityContext:
      runAsNonRoot: true
      runAsUser: 1000
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
      seccompProfile: {type: RuntimeDefault}
---
apiVersion: serving.kserve.io/v1beta1
kind: InferenceService
metadata:
  name: qwen3-complete
spec:
  predictor:
    securityContext: {seccompProfile: {type: RuntimeDefault}}
    model:
      modelFormat: {name: huggingface}
      storageUri: ossc://qwen3
      args: [--model_name=qwen3]
      resources: {limits: {nvidia.com/gpu: 1}}
    volumes:
      - name: kserve-provision-location
        persistentVolumeClaim: {claimName: qwen3, readOnly: true}
---
# Without any agent, for clusters that allow no privileged pods: a storage initializer that downloads each model from OSS
# into the pod (docs/guides/download.md).
apiVersion: serving.kserve.io/v1alpha1
kind: ClusterStorageContainer
metadata:
  name: ossc-download
spec:
  workloadType: initContainer
  supportedUriFormats: [{prefix: "oss://"}]
  container:
    name: storage-initializer
    image: REGISTRY/ossc:0.2.0
    # KServe adds the arguments: the URI and /mnt/models.
    command: [ossc-agent, download]
    env:
      - {name: OSS_ENDPOINT, value: https://oss-cn-hangzhou-internal.aliyuncs.com}
    # OSS_ACCESS_KEY_ID and OSS_ACCESS_KEY_SECRET, in the namespace of the service. Not needed with a RAM role.
    envFrom:
      - secretRef: {name: oss-credentials, optional: true}
    securityContext:
      runAsNonRoot: true
      runAsUser: 1000
      readOnlyRootFilesystem: true
      allowPrivilegeEscalation: false
      capabilities: {drop: [ALL]}
      seccompProfile: {type: RuntimeDefault}
---
apiVersion: serving.kserve.io/v1beta1
kind: InferenceService
metadata:
  name: qwen3-download
spec:
  predictor:
    securityContext: {seccompProfile: {type: RuntimeDefault}}
    model:
      modelFormat: {name: huggingface}
      storageUri: oss://my-bucket/qwen3/
      args: [--model_name=qwen3]
      resources: {limits: {nvidia.com/gpu: 1}}
