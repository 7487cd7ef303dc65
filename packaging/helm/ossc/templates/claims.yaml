{{- /* A claim in a namespace needs a volume of its own. Pods mount it without any privilege, on the nodes of the model. */}}
{{- range .Values.models }}
{{- $model := include "ossc.model" (list $ .) | fromYaml }}
{{- range $namespace := $model.namespaces }}
{{- $volume := include "ossc.volumeName" (list $ $model.name $namespace) }}
---
apiVersion: v1
kind: PersistentVolume
metadata:
  name: {{ $volume }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
spec:
  # Kubernetes requires a size, and does not enforce it.
  capacity: {storage: 1Ti}
  accessModes: [ReadOnlyMany]
  persistentVolumeReclaimPolicy: Retain
  claimRef: {namespace: {{ quote $namespace }}, name: {{ quote $model.name }}}
  csi:
    driver: {{ (include "ossc.volumes" $ | fromYaml).driverName | quote }}
    volumeHandle: {{ $volume }}
    readOnly: true
    volumeAttributes: {model: {{ quote $model.name }}}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - {{ include "ossc.nodes" $model | nindent 10 | trim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ quote $model.name }}
  namespace: {{ quote $namespace }}
  labels: {{- include "ossc.labels" $ | nindent 4 }}
spec:
  accessModes: [ReadOnlyMany]
  storageClassName: ""
  volumeName: {{ $volume }}
  resources: {requests: {storage: 1Ti}}
{{- end }}
{{- end }}
