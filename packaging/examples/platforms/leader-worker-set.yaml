# A model on two nodes (LeaderWorkerSet, leaderworkerset.x-k8s.io/v1). Each pod reads the copy of its own node. Without a
# leaderTemplate, the leader uses the workerTemplate.
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  name: qwen3
spec:
  replicas: 1
  leaderWorkerTemplate:
    size: 2
    workerTemplate:
      spec:
        securityContext: {runAsNonRoot: true, runAsUser: 1000, seccompProfile: {type: RuntimeDefault}}
        containers:
          - name: vllm
            image: vllm/vllm-openai
            command: [sh, -c]
            args:
              - |
                exec vllm serve /model --served-model-name qwen3 --tensor-parallel-size 8 --pipeline-parallel-size 2 \
                  --nnodes "$LWS_GROUP_SIZE" --node-rank "$LWS_WORKER_INDEX" --master-addr "$LWS_LEADER_ADDRESS" \
                  $([ "$LWS_WORKER_INDEX" = 0 ] || echo --headless)
            env: [{name: HOME, value: /tmp}]
            resources: {limits: {nvidia.com/gpu: 8}}
            securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
            volumeMounts: [{name: model, mountPath: /model}]
        volumes:
          - name: model
            csi: {driver: ossc, readOnly: true, volumeAttributes: {from: hf://Qwen/Qwen3-8B}}
