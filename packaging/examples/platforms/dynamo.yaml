# NVIDIA Dynamo (nvidia.com/v1beta1). The worker reads the weights, and the frontend the tokenizer.
apiVersion: nvidia.com/v1beta1
kind: DynamoGraphDeployment
metadata:
  name: qwen3
spec:
  backendFramework: vllm
  components:
    - name: frontend
      type: frontend
      podTemplate:
        spec:
          securityContext: &pod {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: main
              image: nvcr.io/nvidia/ai-dynamo/vllm-runtime:1.6.1
              securityContext: &restricted {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
              volumeMounts: &mounts [{name: model, mountPath: /model}]
          volumes: &volumes
            - name: model
              csi: {driver: ossc, readOnly: true, volumeAttributes: {from: hf://Qwen/Qwen3-8B}}
    - name: worker
      type: worker
      podTemplate:
        spec:
          securityContext: *pod
          containers:
            - name: main
              image: nvcr.io/nvidia/ai-dynamo/vllm-runtime:1.6.1
              command: [python3, -m, dynamo.vllm]
              args: [--model, /model, --served-model-name, qwen3]
              resources: {limits: {nvidia.com/gpu: 1}}
              securityContext: *restricted
              volumeMounts: *mounts
          volumes: *volumes
