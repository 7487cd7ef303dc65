# A pod that reads its model while the driver of its node loads it (docs/guides/kubernetes.md). Each read waits for its
# bytes. The pod has no privileges, so its namespace may enforce `restricted`.
apiVersion: v1
kind: Pod
metadata:
  name: qwen3
spec:
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: vllm
      image: vllm/vllm-openai:v0.32.0
      args: [/model, --served-model-name, Qwen/Qwen3-8B]
      resources: {limits: {nvidia.com/gpu: 1}}
      env: [{name: HOME, value: /tmp}]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      volumeMounts: [{name: model, mountPath: /model}]
      # An hour for the download.
      startupProbe: {httpGet: {path: /health, port: 8000}, periodSeconds: 10, failureThreshold: 360}
  volumes:
    - name: model
      csi: {driver: ossc, readOnly: true, volumeAttributes: {from: hf://Qwen/Qwen3-8B}}
