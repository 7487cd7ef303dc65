{{- /* A cluster's default level of Pod Security cannot be looked up, and a DaemonSet is accepted even if its pods are not. So a pod
with the same needs comes first, and Helm shows its rejection. */}}
{{- $level := lookup "v1" "Namespace" "" .Release.Namespace | dig "metadata" "labels" "pod-security.kubernetes.io/enforce" "" }}
{{- if not $level }}
{{- $name := include "ossc.name" (list .Release.Name "needs-a-privileged-namespace") }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
{{- include "ossc.pullSecrets" . }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  annotations:
    helm.sh/hook: pre-install
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  serviceAccountName: {{ $name }}
  automountServiceAccountToken: false
  restartPolicy: Never
  nodeSelector: {kubernetes.io/os: linux}
  tolerations:
    - operator: Exists
  containers:
    - name: check
      image: {{ include "ossc.image" . }}
      command: [ossc-agent, --version]
      securityContext: {privileged: true}
{{- end }}
