{{- range .Values.models }}
{{- $model := include "ossc.model" (list $ .) | fromYaml }}
{{- $name := include "ossc.name" (list $.Release.Name .name) }}
{{- $config := include "ossc.config" (list $ $model) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
data:
  config.json: {{ $config | quote }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "ossc.labels" $ | nindent 6 }}
      ossc/model: {{ quote .name }}
  template:
    metadata:
      labels:
        {{- include "ossc.labels" $ | nindent 8 }}
        ossc/model: {{ quote .name }}
        {{- if $.Values.credentials.ramRole }}
        pod-identity.alibabacloud.com/injection: "on"
        {{- end }}
      annotations:
        # Starts new agents when the configuration changes.
        ossc/config: {{ sha256sum $config | quote }}
        {{- include "ossc.unconfinedAnnotation" (list $ "agent") | nindent 8 }}
    spec:
      serviceAccountName: {{ $.Release.Name }}
      automountServiceAccountToken: false
      {{- with $model.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      nodeSelector: {{- toYaml $model.nodeSelector | nindent 8 }}
      tolerations:
        - operator: Exists
      # Single reads wait only if the agent sees the processes of the node, and their system calls by CAP_SYS_PTRACE.
      hostPID: true
      {{- if $model.inMemory }}
      initContainers:
        - name: memory
          image: {{ $.Values.toolsImage }}
          command: [sh, -ec]
          args:
            - |
              mkdir -p "$1"
              grep -q " $1 tmpfs " /proc/mounts || mount -t tmpfs -o huge=within_size,size=90%,mode=755 tmpfs "$1"
            - sh
            - {{ $model.directory }}
          securityContext: {runAsUser: 0, privileged: true}
          volumeMounts:
            - {name: models, mountPath: {{ $model.folder }}, mountPropagation: Bidirectional}
      {{- end }}
      containers:
        - name: agent
          image: {{ include "ossc.image" $ }}
          {{- with $.Values.credentials }}
          {{- if or .existingSecret .accessKeyId .token }}
          envFrom:
            - secretRef: {name: {{ .existingSecret | default (include "ossc.name" (list $.Release.Name "credentials")) }}}
          {{- end }}
          {{- end }}
          {{- if $.Values.peers.enabled }}
          env:
            - name: OSSC_PEERS_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: OSSC_PEERS_ADVERTISE
              value: $(POD_IP):7600
          {{- end }}
          ports:
            - {name: peers, containerPort: 7600}
            - {name: metrics, containerPort: 9464}
          # Succeeds when the files are visible and their readers are held. A first start may compare files for an hour.
          startupProbe:
            exec: &visible
              command: [ossc-agent, status, --ready, visible]
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 1800
          readinessProbe:
            exec: *visible
            timeoutSeconds: 10
          resources:
            # No limit, because the page cache of the model is charged to the agent.
            requests: {{- toYaml $model.requests | nindent 14 }}
          securityContext:
            runAsUser: 0
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
              # docs/reference/privileges.md has the purpose of each.
              add: [SYS_ADMIN, BPF, PERFMON, DAC_OVERRIDE, DAC_READ_SEARCH, FOWNER, LEASE, KILL, SYS_PTRACE, SYS_RESOURCE]
            seccompProfile: {type: RuntimeDefault}
            {{- include "ossc.unconfined" $ | nindent 12 }}
          volumeMounts:
            - {name: config, mountPath: /etc/oss-connector}
            # The same path as on the node. Propagation shows a tmpfs that is mounted later.
            - {name: models, mountPath: {{ $model.folder }}, mountPropagation: HostToContainer}
            # Links to the models, and the socket of the keeper.
            - {name: links, mountPath: /run/ossc}
            - {name: state, mountPath: /var/lib/ossc}
            - {name: tracing, mountPath: /sys/kernel/tracing, readOnly: true}
            # Programs that outlive the agent refuse readers of incomplete files.
            - {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer}
            {{- if $.Values.peers.enabled }}
            - {name: peers, mountPath: /etc/ossc/peers, readOnly: true}
            {{- end }}
        {{- with $model.requestsAfterLoad }}
        - name: resize
          image: {{ $.Values.toolsImage }}
          command: [sh, -ec]
          args:
            - |
              until curl -sf http://127.0.0.1:9464/status.json | grep -vq '"state":"loading"'; do sleep 10; done
              curl -sS --fail-with-body --retry 9 -o /dev/null -X PATCH --cacert /api/ca.crt \
                -H "Authorization: Bearer $(cat /api/token)" -H 'Content-Type: application/strategic-merge-patch+json' \
                -d '{"spec": {"containers": [{"name": "agent", "resources": {"requests": {{ toJson . }}}}]}}' \
                https://kubernetes.default.svc/api/v1/namespaces/{{ $.Release.Namespace }}/pods/$POD/resize || true
              exec tail -f /dev/null
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: api, mountPath: /api, readOnly: true}
        {{- end }}
      volumes:
        {{- if $model.requestsAfterLoad }}
        - name: api
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        - name: config
          configMap: {name: {{ $name }}}
        - name: models
          hostPath: {path: {{ $model.folder }}, type: DirectoryOrCreate}
        - name: links
          hostPath: {path: /run/ossc, type: DirectoryOrCreate}
        - name: state
          hostPath: {path: /var/lib/ossc, type: DirectoryOrCreate}
        - name: tracing
          hostPath: {path: /sys/kernel/tracing, type: Directory}
        - name: bpf
          hostPath: {path: /sys/fs/bpf, type: Directory}
        {{- with $.Values.peers }}
        {{- if .enabled }}
        - name: peers
          secret: {secretName: {{ .existingSecret | default (include "ossc.name" (list $.Release.Name "peers")) }}, defaultMode: 0400}
        {{- end }}
        {{- end }}
{{- if $model.requestsAfterLoad }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [pods/resize], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $.Release.Name }}, namespace: {{ $.Release.Namespace }}}
{{- end }}
{{- end }}
