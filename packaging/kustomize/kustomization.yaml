# The CSI driver and the keeper, with the defaults of the Helm chart. An overlay names the image, and the secret `ossc-peers`
# has the key of the nodes (docs/guides/kubernetes.md).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: ossc
resources: [namespace.yaml, ossc.yaml]
