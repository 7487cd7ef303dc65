# A server that reads the claim `qwen3` of the Helm chart while the agent of its node loads the model. The pod starts when
# the files are visible, and each read waits for its bytes. It has no privileges, so its namespace may enforce `restricted`.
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
      initContainers:
        # Optional: waits until the model is complete, because it reads every byte.
        - name: complete
          image: busybox
          command: [sh, -c, "ls /model/* && find /model -name .ossc -prune -o -type f -exec cat {} + >/dev/null"]
          securityContext: &restricted {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: &model [{name: model, mountPath: /model, readOnly: true, mountPropagation: HostToContainer}]
      containers:
        - name: vllm
          image: vllm/vllm-openai
          args: [--model, /model, --served-model-name, qwen3]
          env: [{name: HOME, value: /tmp}]
          resources: {limits: {nvidia.com/gpu: 1}}
          securityContext: *restricted
          volumeMounts: *model
      volumes:
        - name: model
          persistentVolumeClaim: {claimName: qwen3, readOnly: true}
