# GKE admits critical pods outside of kube-system only in a namespace with such a quota. It is not meant as a limit.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: {{ include "ossc.name" (list .Release.Name "critical-pods") }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
spec:
  hard: {pods: 1M}
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
