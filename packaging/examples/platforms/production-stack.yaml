# Values for the chart vllm-stack of vLLM's production stack.
servingEngineSpec:
  securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
  containerSecurityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
  modelSpec:
    - name: qwen3
      repository: vllm/vllm-openai
      tag: latest
      modelURL: /model
      # Clients ask for the model by this name. With a `vllmConfig`, the chart turns off a prefix cache that is not in it.
      vllmConfig: {enablePrefixCaching: true, extraArgs: [--served-model-name, qwen3]}
      env: [{name: HOME, value: /tmp}]
      replicaCount: 1
      requestCPU: 8
      requestMemory: 32Gi
      requestGPU: 1
      extraVolumes:
        - name: model
          csi: {driver: ossc, readOnly: true, volumeAttributes: {from: hf://Qwen/Qwen3-8B}}
      extraVolumeMounts: [{name: model, mountPath: /model}]
