{{- $name := include "ossc.name" (list .Release.Name "keeper") }}
# Holds the readers of a node while the pod of its driver is replaced. Agents find it by its socket in /run/ossc.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: &labels {ossc/keeper: {{ quote .Release.Name }}}
  updateStrategy:
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  template:
    metadata:
      labels: *labels
      annotations: {{- include "ossc.unconfinedAnnotation" (list . "keeper") | default "{}" | nindent 8 }}
    spec:
      serviceAccountName: {{ include "ossc.serviceAccount" . }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 40
      # The kubelet evicts these pods last.
      priorityClassName: system-node-critical
      {{- include "ossc.onAllNodes" . | trim | nindent 6 }}
      containers:
        - name: keeper
          image: {{ include "ossc.image" . }}
          # A deleted pod holds the readers until its successor runs, also if the driver's pod is deleted with it.
          command: [ossc-agent, keeper, --linger=25]
          # The new pod takes over the agents of the old one, which ends this many seconds later, unless the new one crashes.
          # minReadySeconds could stall the upgrade, as that of the driver.
          startupProbe:
            exec: {command: [ossc-agent, --version]}
            initialDelaySeconds: 30
            periodSeconds: 2
            timeoutSeconds: 30
            failureThreshold: 1000
          resources:
            requests: {cpu: 10m, memory: 16Mi}
          securityContext:
            runAsUser: 0
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # docs/reference/privileges.md has the purpose of each.
              add: [SYS_ADMIN, BPF, DAC_OVERRIDE, FOWNER, LEASE, SYS_RESOURCE]
            seccompProfile: {type: RuntimeDefault}
            # SELinux keeps an ordinary container from the node's folders.
            seLinuxOptions: {type: spc_t}
            {{- include "ossc.unconfined" . | nindent 12 }}
          volumeMounts:
            - {name: links, mountPath: /run/ossc}
            - {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer}
      volumes:
        - name: links
          hostPath: {path: /run/ossc, type: DirectoryOrCreate}
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
