apiVersion: v1
kind: Namespace
metadata:
  name: ossc
  labels:
    pod-security.kubernetes.io/enforce: privileged
