{{- /* Before an uninstallation, a Job checks that no pod has a volume. Afterwards a DaemonSet deletes the models from their nodes, and a
second Job waits for it. */}}
{{- define "ossc.hook" }}
  name: {{ .name }}
  annotations:
    helm.sh/hook: {{ .hook | default "pre-delete,post-delete" }}
    helm.sh/hook-weight: {{ .weight | default 0 | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
    helm.sh/hook-output-log-policy: hook-succeeded,hook-failed
{{- end }}
{{- if .Values.cleanUp }}
{{- $name := include "ossc.name" (list .Release.Name "clean-up") }}
{{- $role := include "ossc.name" (list .Release.Namespace $name) }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "ossc.hook" (dict "name" $name) }}
  namespace: {{ quote $.Release.Namespace }}
{{- include "ossc.pullSecrets" . }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  {{- include "ossc.hook" (dict "name" $role) }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, patch]}
  # Nothing is deleted while the driver is installed.
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ include "ossc.name" (list .Release.Name "csi-node") }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  {{- include "ossc.hook" (dict "name" $role) }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "ossc.hook" (dict "name" $name) }}
  namespace: {{ quote $.Release.Namespace }}
data:
  driver.json: {{ include "ossc.settings" . | quote }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "ossc.hook" (dict "name" $name "hook" "post-delete" "weight" 1) }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  selector:
    matchLabels: &labels {ossc/clean-up: {{ quote .Release.Name }}}
  template:
    metadata:
      labels: *labels
    spec:
      serviceAccountName: {{ $name }}
      {{- include "ossc.onAllNodes" . | trim | nindent 6 }}
      terminationGracePeriodSeconds: 1
      # The mount tables of the node's processes show whether a model is in use.
      hostPID: true
      containers:
        - name: delete
          image: {{ include "ossc.image" . }}
          command: [ossc-agent, csi, clean-up]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: {runAsUser: 0, privileged: true}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts: {{- include "ossc.nodeMounts" . | trim | nindent 12 }}
      volumes: {{- include "ossc.nodeVolumes" (list . $name) | trim | nindent 8 }}
{{- range $hook, $task := dict "pre-delete" "await-unused" "post-delete" "await-clean-up" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "ossc.hook" (dict "name" (include "ossc.name" (list $.Release.Name $task)) "hook" $hook "weight" 2) }}
  namespace: {{ quote $.Release.Namespace }}
spec:
  # A node counts as ready for the first minute that it is down. A pod that is placed there is evicted then, and replaced.
  backoffLimit: 1
  activeDeadlineSeconds: 240
  template:
    spec:
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      terminationGracePeriodSeconds: 0
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 0}
      nodeSelector: {kubernetes.io/os: linux}
      containers:
        - name: wait
          image: {{ include "ossc.image" $ }}
          command: [ossc-agent, csi, {{ $task }}]
          volumeMounts:
            - {name: settings, mountPath: /etc/ossc/driver, readOnly: true}
      volumes:
        - name: settings
          configMap: {name: {{ $name }}}
{{- end }}
{{- end }}
