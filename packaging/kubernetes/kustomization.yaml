# Loads one model on every node with the label of the model. Each model needs its own overlay with its own namespace and
# MODEL_DIR (docs/guides/kubernetes.md). The keeper of all models is in the folder `keeper`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: ossc
resources:
  - namespace.yaml
  - service-account.yaml
  - configuration.yaml
  - daemon-set.yaml
  - peers.yaml
