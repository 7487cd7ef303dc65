{{- /* Kubernetes 1.30 is the first with these policies, and with the node's name in the token of a pod. */}}
{{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}
{{- $name := include "ossc.name" (list .Release.Namespace .Release.Name "own-node") }}
{{- $driver := (include "ossc.volumes" . | fromYaml).driverName }}
# A role can only allow the driver to patch everything on all nodes. This policy leaves it its own entries on its own node.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $name }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes]}
  matchConditions:
    - name: driver
      expression: request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ include "ossc.serviceAccount" . }}'
  variables:
    - name: versions
      expression: "[dyn(oldObject), dyn(object)]"
    - name: taints
      expression: variables.versions.map(node, node.spec.?taints.orValue([]))
  validations:
    - message: the driver may change only its own node
      expression: object.metadata.name in request.userInfo.?extra[?'authentication.kubernetes.io/node-name'].orValue([])
    - message: the driver may change only its own labels
      expression: >-
        variables.versions.all(node, node.metadata.?labels.orValue({}).all(key, key.startsWith('model.{{ $driver }}/') ||
        object.metadata.?labels[?key] == oldObject.metadata.?labels[?key]))
    - message: the driver may change only its own annotations
      expression: >-
        variables.versions.all(node, node.metadata.?annotations.orValue({}).all(key, key in ['{{ $driver }}/models', '{{ $driver }}/peers'] ||
        object.metadata.?annotations[?key] == oldObject.metadata.?annotations[?key]))
    - message: the driver may only remove its own taints
      expression: >-
        variables.taints[1].all(taint, taint in variables.taints[0]) && variables.taints[0].all(taint, taint in variables.taints[1] ||
        taint.key in ['{{ $driver }}/agent-not-ready', 'startup-taint.cluster-autoscaler.kubernetes.io/{{ $driver }}'])
    - message: the driver may change only labels, annotations and taints
      expression: >-
        object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences &&
        object.metadata.?finalizers == oldObject.metadata.?finalizers &&
        variables.versions.all(node, node.spec.all(key, key == 'taints' ||
        variables.versions[0].spec[?key] == variables.versions[1].spec[?key]))
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $name }}
  labels: {{- include "ossc.labels" . | nindent 4 }}
spec:
  policyName: {{ $name }}
  validationActions: [Deny]
{{- end }}
