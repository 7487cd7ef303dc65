# KAITO (kaito.sh/v1beta1). A preset downloads its model by itself, so the workspace has a pod template.
# This one runs on nodes that exist. Install KAITO's chart with `nodeProvisioner: byo`: otherwise KAITO creates nodes, and
# refuses a workspace without `instanceType`.
apiVersion: kaito.sh/v1beta1
kind: Workspace
metadata:
  name: qwen3
resource:
  labelSelector:
    matchLabels: {ossc/model: "true"}
inference:
  template:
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
