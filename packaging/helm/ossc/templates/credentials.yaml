apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "ossc.serviceAccount" . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
  {{- with .Values.credentials.ramRole }}
  annotations:
    {{ ternary "eks.amazonaws.com/role-arn" "pod-identity.alibabacloud.com/role-name" (hasPrefix "arn:" .) }}: {{ quote . }}
  {{- end }}
automountServiceAccountToken: false
{{- include "ossc.pullSecrets" . }}
{{- with .Values.credentials }}
{{- if and (or .accessKeyId .token) (not .existingSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "ossc.name" (list $.Release.Name "credentials") }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
stringData:
  {{- $stores := list }}
  {{- range $.Values.models }}{{ $stores = append $stores (include "ossc.store" (.from | default .ossPath)) }}{{ end }}
  {{- /* Without a model in a bucket, the key is for the volumes of `identityNamespaces`, whose store is not known. */}}
  {{- if and .accessKeyId (not (has "OSS" $stores)) }}
  AWS_ACCESS_KEY_ID: {{ .accessKeyId | quote }}
  AWS_SECRET_ACCESS_KEY: {{ .accessKeySecret | quote }}
  {{- end }}
  {{- if and .accessKeyId (not (has "AWS" $stores)) }}
  OSS_ACCESS_KEY_ID: {{ .accessKeyId | quote }}
  OSS_ACCESS_KEY_SECRET: {{ .accessKeySecret | quote }}
  {{- end }}
  {{- if .token }}
  {{ ternary "MODELSCOPE_API_TOKEN" "HF_TOKEN" (has "MODELSCOPE" $stores) }}: {{ .token | quote }}
  {{- end }}
{{- end }}
{{- end }}
