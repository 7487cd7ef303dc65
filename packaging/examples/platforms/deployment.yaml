# Servers that start while their model loads. With `ready: complete` among the attributes, they start after the load.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: qwen3
spec:
  selector:
    matchLabels: {app: qwen3}
  template:
    metadata:
      labels: {app: qwen3}
    spec:
      securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: vllm
          image: vllm/vllm-openai
          args: [--model, /model, --served-model-name, qwen3]
          env: [{name: HOME, value: /tmp}]
          resources: {limits: {nvidia.com/gpu: 1}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: [{name: model, mountPath: /model}]
      volumes:
        - name: model
          csi: {driver: ossc, readOnly: true, volumeAttributes: {from: hf://Qwen/Qwen3-8B}}
