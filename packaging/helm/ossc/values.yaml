# Your copy of the image that `cargo xtask dist` prepares. Without a tag it is the version of the chart.
image:
  repository: ""
  tag: ""
pullSecrets: [] # names of secrets

# Each model gets an agent on each of its nodes, and a volume claim with its name in each of its namespaces:
#   - name: qwen3
#     from: oss://my-bucket/qwen3/ # or s3://, gs://, hf://Qwen/Qwen3-8B, ms://
#     namespaces: [inference]
models: []

# Settings of all models. A model can have each of them, too, and then its own value counts.
defaults:
  endpoint: "" # of buckets, such as https://oss-cn-hangzhou-internal.aliyuncs.com; S3 of AWS, gs:// and hubs need none
  namespaces: []
  nodeSelector: {} # labels of the nodes; without any, ossc/model=true
  folder: /var/lib/ossc-models # on a disk of the node, with space for the model
  inMemory: false # keep the model in memory instead of in the folder
  copy: false # of a model in memory: keep a copy in the folder, for the next start
  config: {} # further settings, with the keys of docs/reference/configuration.md, such as {exclude: ["*.bin"]}
  priorityClassName: ""
  requests: {cpu: "2", memory: 256Mi} # of the agent. A model in memory counts as memory of the agent
  requestsAfterLoad: {} # such as {cpu: 50m}: the agent's requests when the model is complete (Kubernetes 1.33)

# Access to the store: a RAM role (RRSA) or the ARN of an IAM role (IRSA), a secret with OSS_ACCESS_KEY_ID and
# OSS_ACCESS_KEY_SECRET, with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or with HF_TOKEN, or a key or token for which the
# chart makes such a secret. With none of them, S3 uses the role of the instance, and OSS and hubs are read without keys.
credentials:
  ramRole: ""
  existingSecret: ""
  accessKeyId: ""
  accessKeySecret: ""
  token: "" # of Hugging Face or ModelScope, for private and gated models

# The nodes of a model share its blocks, so that its store is read about once. They know each other by a key. The chart
# makes one, unless you name a secret with the key `psk`. Tools that only render the chart, such as Argo CD, need that.
peers:
  enabled: true
  existingSecret: ""

# For the Prometheus operator and Grafana's sidecar.
metrics:
  enabled: false
  namespace: monitoring # of Prometheus. Only its pods reach the port
  labels: {} # by which Prometheus selects monitors and rules, such as {release: kube-prometheus-stack}

# Deletes the models from all nodes when the chart is uninstalled.
cleanUp: false

# Image with a shell and curl, for inMemory, requestsAfterLoad and cleanUp.
toolsImage: curlimages/curl:8.16.0
