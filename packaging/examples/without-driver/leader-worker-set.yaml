# One engine on two nodes, which read the store once together (docs/guides/kubernetes.md). The controller of LeaderWorkerSet
# sets the variables LWS_*, and gives the leader its name before it is ready.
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
        securityContext: {runAsNonRoot: true, runAsUser: 12345, seccompProfile: {type: RuntimeDefault}}
        initContainers:
          - name: ossc
            image: REGISTRY/ossc:0.5.0
            args: [install, /ossc]
            securityContext: &restricted
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
              readOnlyRootFilesystem: true
            volumeMounts: [{name: ossc, mountPath: /ossc}]
        containers:
          - name: vllm
            image: vllm/vllm-openai:v0.32.0
            command: [sh, -c]
            args:
              - |
                exec /ossc/ossc-agent run vllm serve s3://my-bucket/qwen3 --tensor-parallel-size 8 --pipeline-parallel-size 2 \
                  --nnodes "$LWS_GROUP_SIZE" --node-rank "$LWS_WORKER_INDEX" --master-addr "$LWS_LEADER_ADDRESS" \
                  $([ "$LWS_WORKER_INDEX" = 0 ] || echo --headless)
            env:
              - {name: OSSC_PEERS_KEY, valueFrom: {secretKeyRef: {name: ossc-peers, key: key}}}
              - {name: OSSC_CACHE_DIR, value: /models}
              # vLLM needs these two, because the image does not know the user.
              - {name: HOME, value: /tmp}
              - {name: USER, value: vllm}
            envFrom: [{secretRef: {name: my-keys}}]
            resources: {limits: {nvidia.com/gpu: 8}}
            securityContext: *restricted
            volumeMounts:
              - {name: ossc, mountPath: /ossc}
              - {name: models, mountPath: /models}
              - {name: tmp, mountPath: /tmp}
              - {name: shm, mountPath: /dev/shm}
        volumes:
          - {name: ossc, emptyDir: {}}
          - {name: models, emptyDir: {}}
          - {name: tmp, emptyDir: {}}
          - {name: shm, emptyDir: {medium: Memory}}
