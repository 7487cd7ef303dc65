{{- $name := include "ossc.name" (list .Release.Name "csi-node") }}
{{- $role := include "ossc.name" (list .Release.Namespace $name) }}
{{- $volumes := include "ossc.volumes" . | fromYaml }}
{{- $settings := include "ossc.settings" . }}
{{- /* One pod runs all loads, so the last model that has its own requests or priority decides. */}}
{{- $pod := pick .Values.defaults "requests" "requestsAfterLoad" "priorityClassName" }}
{{- range .Values.models }}{{ $pod = merge (deepCopy (pick . "requests" "requestsAfterLoad" "priorityClassName")) $pod }}{{ end }}
{{- $requests := merge (dict) ($pod.requestsAfterLoad | default dict) ($pod.requests | default dict) }}
{{- /* The driver with four lingering agents, and the agent of each listed model. */}}
{{- $memory := printf "%dMi" (add 64 (mul 8 (len .Values.models))) }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ quote $volumes.driverName }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
spec:
  attachRequired: false
  volumeLifecycleModes: [Ephemeral, Persistent]
  # The pod's namespace decides whether it may use the driver's identity.
  podInfoOnMount: true
  # Passes a changed secret or a new token to a running load.
  requiresRepublish: true
  fsGroupPolicy: None
  {{- with include "ossc.federations" . | fromJson }}
  tokenRequests:
    {{- range . }}
    - audience: {{ quote .audience }}
    {{- end }}
  {{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
data:
  folders: {{ include "ossc.folders" . | quote }}
  driver.json: | {{- nindent 4 $settings }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "ossc.labels" . | nindent 6 }}
      app.kubernetes.io/component: driver
  {{- if not $requests }}
  # The new pod waits until the old one has ended, so readers do not wait for its image. One that is not ready replaces nothing,
  # and stops the upgrade. With minReadySeconds, the controller can miss the moment to end the old pod (openkruise/kruise#1014).
  updateStrategy:
    rollingUpdate: {maxSurge: 10%, maxUnavailable: 0}
  {{- end }}
  template:
    metadata:
      labels:
        {{- include "ossc.labels" . | nindent 8 }}
        app.kubernetes.io/component: driver
        {{- if .Values.credentials.ramRole }}
        pod-identity.alibabacloud.com/injection: "on"
        {{- end }}
      annotations:
        # Starts new drivers when the settings or the keys change.
        ossc/config: {{ print $settings (toJson .Values.credentials) | sha256sum | quote }}
        {{- if and .Values.metrics.enabled (not (include "ossc.hasOperator" .)) }}
        prometheus.io/scrape: "true"
        prometheus.io/port: "9464"
        {{- end }}
    spec:
      serviceAccountName: {{ include "ossc.serviceAccount" . }}
      automountServiceAccountToken: true
      enableServiceLinks: false
      {{- /* A critical pod with large requests would preempt inference servers. */}}
      {{- with $pod.priorityClassName | default (ternary "system-node-critical" "" (empty $requests)) }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- include "ossc.onAllNodes" . | trim | nindent 6 }}
      # Single reads wait only if the agents see the processes of the node.
      hostPID: true
      containers:
        - name: driver
          image: {{ include "ossc.image" . }}
          command: [ossc-agent, csi, node]
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
          ports:
            - {name: metrics, containerPort: 9464}
          readinessProbe:
            tcpSocket: {port: 9465}
            periodSeconds: 2
          resources:
            # No limit, because the page cache of the models is charged to this pod.
            requests: {{- $requests | default (dict "cpu" "50m" "memory" $memory) | toYaml | nindent 14 }}
          # Kubernetes propagates mounts to the node only from a privileged container.
          securityContext: {runAsUser: 0, privileged: true, readOnlyRootFilesystem: true}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            {{- include "ossc.nodeMounts" . | trim | nindent 12 }}
            - {name: pods, mountPath: {{ printf "%s/pods" $volumes.kubeletDir | quote }}, mountPropagation: Bidirectional}
            - {name: plugins, mountPath: {{ printf "%s/plugins_registry" $volumes.kubeletDir | quote }}}
            - {name: tracing, mountPath: /sys/kernel/tracing, readOnly: true}
            {{- range $index, $path := $volumes.directories }}
            - {name: directory-{{ $index }}, mountPath: {{ quote $path }}, readOnly: true, mountPropagation: HostToContainer}
            {{- end }}
            - {name: credentials, mountPath: /etc/ossc/credentials, readOnly: true}
            {{- if .Values.peers.enabled }}
            - {name: peers, mountPath: /etc/ossc/peers, readOnly: true}
            {{- end }}
      volumes:
        {{- include "ossc.nodeVolumes" (list . $name) | trim | nindent 8 }}
        - name: pods
          hostPath: {path: {{ printf "%s/pods" $volumes.kubeletDir | quote }}, type: Directory}
        - name: plugins
          hostPath: {path: {{ printf "%s/plugins_registry" $volumes.kubeletDir | quote }}, type: Directory}
        - name: tracing
          hostPath: {path: /sys/kernel/tracing, type: Directory}
        {{- /* A node whose share is missing or hangs must still get its driver. */}}
        {{- range $index, $path := $volumes.directories }}
        - name: directory-{{ $index }}
          {{- if has $path (include "ossc.shares" $ | fromJsonArray) }}
          emptyDir: {}
          {{- else }}
          hostPath: {path: {{ quote $path }}, type: DirectoryOrCreate}
          {{- end }}
        {{- end }}
        - name: credentials
          secret:
            secretName: {{ .Values.credentials.existingSecret | default (include "ossc.name" (list .Release.Name "credentials")) }}
            defaultMode: 0400
            optional: {{ not .Values.credentials.existingSecret }}
        {{- if .Values.peers.enabled }}
        - name: peers
          secret:
            secretName: {{ .Values.peers.existingSecret | default (include "ossc.name" (list .Release.Name "peers")) }}
            defaultMode: 0400
        {{- end }}
---
# A driver reports its models on its node, and finds peers on the others.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, patch]}
  # Names the version in an event of the pod.
  - {apiGroups: [""], resources: [events], verbs: [create]}
  {{- if include "ossc.federations" . | fromJson }}
  # Their annotations name the roles of pods.
  - {apiGroups: [""], resources: [serviceaccounts], verbs: [get]}
  {{- end }}
  # Tells an uninstallation from an upgrade, and the size of the cluster.
  - {apiGroups: [apps], resources: [daemonsets], resourceNames: [{{ $name }}], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $role }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "ossc.serviceAccount" . }}, namespace: {{ .Release.Namespace }}}
