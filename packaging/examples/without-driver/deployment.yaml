# Replicas that start while their model loads, and read the store once together (docs/guides/kubernetes.md).
apiVersion: v1
kind: Service
metadata:
  name: qwen3-peers
spec:
  clusterIP: None
  # A replica shares blocks long before it is ready.
  publishNotReadyAddresses: true
  selector: {app: qwen3}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: qwen3
spec:
  replicas: 2
  selector:
    matchLabels: {app: qwen3}
  template:
    metadata:
      labels: {app: qwen3}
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
          command: [/ossc/ossc-agent, run, vllm, serve, s3://my-bucket/qwen3]
          env:
            - {name: OSSC_PEERS_KEY, valueFrom: {secretKeyRef: {name: ossc-peers, key: key}}}
            - {name: OSSC_PEERS, value: qwen3-peers}
            - {name: OSSC_CACHE_DIR, value: /models}
            # vLLM needs these two, because the image does not know the user.
            - {name: HOME, value: /tmp}
            - {name: USER, value: vllm}
          envFrom: [{secretRef: {name: my-keys}}]
          resources: {limits: {nvidia.com/gpu: 1}}
          securityContext: *restricted
          volumeMounts:
            - {name: ossc, mountPath: /ossc}
            - {name: models, mountPath: /models}
            - {name: tmp, mountPath: /tmp}
            - {name: shm, mountPath: /dev/shm}
          readinessProbe: {httpGet: {path: /health, port: 8000}}
      volumes:
        - {name: ossc, emptyDir: {}}
        - {name: models, emptyDir: {}}
        - {name: tmp, emptyDir: {}}
        - {name: shm, emptyDir: {medium: Memory}}
