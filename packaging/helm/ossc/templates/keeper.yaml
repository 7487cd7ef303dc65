{{- if .Values.models }}
{{- $name := include "ossc.name" (list .Release.Name "keeper") }}
# Holds the readers of a node while the pod of an agent is replaced. Agents find it by its socket in /run/ossc.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: &labels {ossc/keeper: {{ quote .Release.Name }}}
  updateStrategy:
    # The new pod takes over the agents of the old one.
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: *labels
      annotations: {{- include "ossc.unconfinedAnnotation" (list . "keeper") | default "{}" | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: false
      # The kubelet evicts these pods last.
      priorityClassName: system-node-critical
      affinity: {{- include "ossc.affinity" . | nindent 8 }}
      tolerations:
        - operator: Exists
      containers:
        - name: keeper
          image: {{ include "ossc.image" . }}
          command: [ossc-agent, keeper]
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
            {{- include "ossc.unconfined" . | nindent 12 }}
          volumeMounts:
            - {name: links, mountPath: /run/ossc}
            - {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer}
      volumes:
        - name: links
          hostPath: {path: /run/ossc, type: DirectoryOrCreate}
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
{{- end }}
