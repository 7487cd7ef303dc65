{{- if .Values.metrics.enabled }}
{{- if include "ossc.makesOperatorObjects" . }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "ossc.fullname" . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- merge (include "ossc.labels" . | fromYaml) .Values.metrics.labels | toYaml | nindent 4 }}
spec:
  # The alerts expect the job `ossc`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{- include "ossc.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      # The driver gives each agent its own `instance`, for alerts and dashboard: NODE/MODEL.
      honorLabels: true
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "ossc.fullname" . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- merge (include "ossc.labels" . | fromYaml) .Values.metrics.labels | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yaml" | nindent 2 }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ossc.name" (list .Release.Name "dashboard") }}
  namespace: {{ quote $.Release.Namespace }}
  labels:
    {{- include "ossc.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  ossc.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
