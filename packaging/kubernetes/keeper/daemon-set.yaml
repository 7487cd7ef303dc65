# Holds the readers of a node while the pod of its agent is replaced. It finds each agent by the socket in /run/ossc, and needs
# no setting.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ossc-keeper
  namespace: ossc-keeper
  labels:
    app.kubernetes.io/name: ossc-keeper
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ossc-keeper
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      # The new pod takes over the agents and the readers of the old one.
      maxSurge: 1
      maxUnavailable: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ossc-keeper
    spec:
      automountServiceAccountToken: false
      # The kubelet evicts these pods last.
      priorityClassName: system-node-critical
      nodeSelector:
        ossc/model: "true"
      tolerations:
        - operator: Exists
      containers:
        - name: keeper
          image: ossc
          command: ["ossc-agent", "keeper"]
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
          securityContext:
            runAsUser: 0
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: true
            capabilities:
              drop: ["ALL"]
              # docs/reference/privileges.md lists the purpose of each.
              add: [SYS_ADMIN, BPF, DAC_OVERRIDE, FOWNER, LEASE, SYS_RESOURCE]
            seccompProfile:
              type: RuntimeDefault
            # The default AppArmor profile makes /sys/fs/bpf read-only.
            appArmorProfile: {type: Unconfined}
          volumeMounts:
            - name: links
              mountPath: /run/ossc
            - name: bpf
              mountPath: /sys/fs/bpf
              mountPropagation: HostToContainer
      volumes:
        - name: links
          hostPath:
            path: /run/ossc
            type: DirectoryOrCreate
        - name: bpf
          hostPath:
            path: /sys/fs/bpf
            type: Directory
