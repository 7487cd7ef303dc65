{{- if and .Values.peers.enabled (not .Values.peers.existingSecret) }}
{{- $name := include "ossc.name" (list .Release.Name "peers") }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
data:
  # An upgrade keeps the key.
  psk: {{ lookup "v1" "Secret" .Release.Namespace $name | dig "data" "psk" (randAlphaNum 64 | b64enc) }}
{{- end }}
---
# Only the drivers need the ports of peers, and the metrics have names of files and programs.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "ossc.fullname" . }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "ossc.labels" $ | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    # Each agent has a port of its own.
    - from:
        - podSelector:
            matchLabels: {{- include "ossc.labels" $ | nindent 14 }}
    {{- if .Values.metrics.enabled }}
    - from:
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote .Values.metrics.namespace }}}
      ports: [{port: metrics}]
    {{- end }}
