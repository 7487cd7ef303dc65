# Your copy of the image that `cargo xtask dist` prepares. Without a tag or a digest it is the version of the chart.
image:
  repository: ""
  tag: ""
pullSecrets: [] # names of secrets
# The account that the chart makes for the driver. No other pod may use it. Without a name it is RELEASE, or RELEASE-ossc in a new subchart.
serviceAccountName: ""

# Volumes in which a pod names its model: `csi: {driver: ossc, volumeAttributes: {from: hf://Qwen/Qwen3-8B}}`.
volumes:
  driverName: "" # without one, the name of the release
  nodeSelector: {} # labels of the nodes that get the driver, besides those of `models`; without any, all nodes
  kubeletDir: /var/lib/kubelet # k0s: /var/lib/k0s/kubelet; MicroK8s: /var/snap/microk8s/common/var/lib/kubelet
  # Most bytes of the models on a node: a size such as 500Gi, or a share of the folder's disk and of the memory.
  diskBudget: 80%
  memoryBudget: 50%
  namespaceBudgets: {} # of the disk, for the volumes of each namespace on a node, such as {"*": 100Gi, research: 50%}
  diskReserve: 16% # stays free if the folder is on a disk of the kubelet; keep it above the kubelet's eviction thresholds
  memoryNamespaces: ["*"] # their pods may say `inMemory`, which no quota counts
  endpoints: [] # that pods may name besides the public ones and the default one, such as http://minio.storage.svc:9000
  directories: [] # of the nodes, such as the mount /mnt/shared; every pod may load what user 65534 can read below them
  identityNamespaces: [] # their pods without a secret can read all that `credentials` or the node's role can
  # The clouds at which a volume with `identity: pod` reads as the service account of its pod.
  podIdentity:
    aws: false # IRSA; another store's STS needs AWS_ENDPOINT_URL_STS in `env`
    alibaba: "" # RRSA: the cluster's provider, acs:ram::ACCOUNT:oidc-provider/NAME
    azure: "" # the id of the tenant
    # GKE: identitynamespace:PROJECT.svc.id.goog:https://container.googleapis.com/v1/projects/PROJECT/locations/LOCATION/clusters/NAME
    # Other clusters: //iam.googleapis.com/projects/NUMBER/locations/global/workloadIdentityPools/POOL/providers/NAME
    google: ""
  keyGraceHours: 24 # during an outage of a store, keys that it has accepted this recently get a node's complete copy
  caBundle: "" # certificates of a private CA, for stores and proxies: --set-file volumes.caBundle=ca.pem
  env: {} # variables of all loads, such as {HF_ENDPOINT: https://hf-mirror.com} or HTTPS_PROXY

# Models that their nodes load ahead of any pod. Each gets a volume claim with its name in each of its namespaces:
#   - name: qwen3
#     from: oss://my-bucket/qwen3/ # or s3://, gs://, az://CONTAINER@ACCOUNT/qwen3/, oci://, ollama://, hf://Qwen/Qwen3-8B, ms://
#     namespaces: [inference]
models: []

# Settings of all `models`. A model can have each of them, too, and then its own value counts. The volumes of pods use
# endpoint, folder and config.
defaults:
  endpoint: "" # of oss:// and s3://, such as https://oss-cn-hangzhou-internal.aliyuncs.com; S3 of AWS needs none
  namespaces: []
  nodeSelector: {} # labels of the nodes; without any, ossc/model=true
  folder: /var/lib/ossc-models # on a disk of the node, with space for the model
  inMemory: false # keep the model in memory instead of in the folder
  copy: false # of a model in memory: keep a copy in the folder, for the next start
  config: {} # further settings, with the keys of docs/reference/configuration.md, such as {exclude: ["*.bin"]}
  # Of the driver's pod, which runs all loads of its node. Without requests, it asks for little and is system-node-critical.
  priorityClassName: ""
  requests: {} # such as {cpu: "2", memory: 256Mi}
  requestsAfterLoad: {} # replace those of `requests`

# Access to the store for `models`: a RAM role (RRSA) or the ARN of an IAM role (IRSA), a secret with OSS_ACCESS_KEY_ID and
# OSS_ACCESS_KEY_SECRET, with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or with HF_TOKEN, or a key or token for which the
# chart makes such a secret. With none of them, S3 uses the role of the instance, and OSS and hubs are read without keys.
# The keys for Google, Azure and registries go into `existingSecret`; docs/reference/kubernetes.md has the names of its entries.
credentials:
  ramRole: ""
  existingSecret: ""
  accessKeyId: ""
  accessKeySecret: ""
  token: "" # of Hugging Face or ModelScope, for private and gated models

# The nodes of a model share its blocks, so that its store is read about once. They know each other by a key, and use TLS.
# The chart makes the key, unless you name a secret with the entry `psk`. Tools that only render the chart, such as Argo CD, need that.
peers:
  enabled: true
  existingSecret: ""

# Port 9464 of the drivers, a dashboard for Grafana's sidecar, and objects for the Prometheus operator if the cluster has it.
metrics:
  enabled: false
  namespace: monitoring # of Prometheus. Only its pods reach the port
  # With labels, `helm template` renders the operator's objects without --api-versions.
  labels: {} # by which Prometheus selects monitors and rules, such as {release: kube-prometheus-stack}

# Deletes the models from all nodes when the chart is uninstalled. It is a hook of Helm: leave it false if the chart is only rendered.
cleanUp: false
