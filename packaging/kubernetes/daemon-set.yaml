apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ossc-agent
  namespace: ossc
  labels:
    app.kubernetes.io/name: ossc-agent
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: ossc-agent
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ossc-agent
    spec:
      serviceAccountName: ossc-agent
      automountServiceAccountToken: false
      nodeSelector:
        ossc/model: "true"
      tolerations:
        - operator: Exists
      # Single reads wait only if the agent sees the processes of the node, and their system calls by CAP_SYS_PTRACE.
      hostPID: true
      containers:
        - name: agent
          image: ossc
          envFrom:
            - configMapRef:
                name: ossc-agent
            # Keys of the store, or the token of a hub.
            - secretRef:
                name: ossc-credentials
                optional: true
          env:
            - name: OSSC_PEERS_LISTEN
              value: 0.0.0.0:7600
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: OSSC_PEERS
              value: ossc-peers.$(NAMESPACE).svc:7600
            - name: OSSC_PEERS_PSK_FILE
              value: /etc/ossc/peers/psk
            - name: OSSC_PEERS_NODE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: OSSC_PEERS_ADVERTISE
              value: $(POD_IP):7600
          ports:
            - name: peers
              containerPort: 7600
          # Succeeds when the files are visible and their readers are held. Fails if the agent cannot hold readers any more.
          startupProbe:
            exec:
              command: ["ossc-agent", "status", "--ready", "visible"]
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 300
          readinessProbe:
            exec:
              command: ["ossc-agent", "status", "--ready", "visible"]
            periodSeconds: 10
            timeoutSeconds: 10
          resources:
            # No memory limit: the page cache of the model is charged to the agent.
            requests:
              cpu: "2"
              memory: 256Mi
          securityContext:
            runAsUser: 0
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: true
            capabilities:
              drop: ["ALL"]
              # docs/reference/privileges.md lists the purpose of each, and which ones the agent drops after the start.
              add: [SYS_ADMIN, BPF, PERFMON, DAC_OVERRIDE, DAC_READ_SEARCH, FOWNER, LEASE, KILL, SYS_PTRACE, SYS_RESOURCE]
            seccompProfile:
              type: RuntimeDefault
            # The default AppArmor profile makes /sys/fs/bpf read-only, and hides the system calls of programs without a profile.
            appArmorProfile: {type: Unconfined}
          volumeMounts:
            - name: models
              # The same path as on the node, where the links in /run/ossc are used.
              mountPath: /var/lib/ossc-models
              # Makes a tmpfs visible that is mounted there later.
              mountPropagation: HostToContainer
            # Links to the model, and the socket of the keeper.
            - name: links
              mountPath: /run/ossc
            # Programs that outlive the agent refuse readers of incomplete files.
            - name: bpf
              mountPath: /sys/fs/bpf
              mountPropagation: HostToContainer
            - name: state
              mountPath: /var/lib/ossc
            - name: tracing
              mountPath: /sys/kernel/tracing
              readOnly: true
            - name: peers
              mountPath: /etc/ossc/peers
              readOnly: true
      volumes:
        - name: models
          hostPath:
            path: /var/lib/ossc-models
            type: DirectoryOrCreate
        - name: links
          hostPath:
            path: /run/ossc
            type: DirectoryOrCreate
        - name: bpf
          hostPath:
            path: /sys/fs/bpf
            type: Directory
        - name: state
          hostPath:
            path: /var/lib/ossc
            type: DirectoryOrCreate
        - name: tracing
          hostPath:
            path: /sys/kernel/tracing
            type: Directory
        - name: peers
          secret:
            secretName: ossc-peers
            defaultMode: 0400
