{{/* Name of an object: the parts joined by hyphens, at most 63 characters. */}}
{{- define "ossc.name" -}}
{{- $name := join "-" . -}}
{{- if gt (len $name) 63 }}{{ trunc 54 $name }}-{{ sha256sum $name | trunc 8 }}{{ else }}{{ $name }}{{ end -}}
{{- end }}

{{/* Name of the objects of which the chart has only one. A parent chart often gives its own objects the name of the release. */}}
{{- define "ossc.fullname" -}}
{{- if contains "/charts/" .Template.BasePath }}{{ include "ossc.name" (list .Release.Name "ossc") }}{{ else }}{{ .Release.Name }}{{ end -}}
{{- end }}

{{/* The service account of the driver and the keeper. Roles of clouds trust it by its name. */}}
{{- define "ossc.serviceAccount" -}}
{{- .Values.serviceAccountName | default (include "ossc.installedAccount" .) | default (include "ossc.fullname" .) -}}
{{- end }}

{{/* The name of the release, if a subchart is installed with an account of that name. An upgrade keeps it, because a cloud's role may
trust it. Empty if a pod of another program uses that account, because that pod must not have the driver's rights. */}}
{{- define "ossc.installedAccount" -}}
{{- $name := .Release.Name }}
{{- $fullname := include "ossc.fullname" . }}
{{- if ne $name $fullname }}
{{- $account := lookup "v1" "ServiceAccount" .Release.Namespace $name }}
{{- $isOwn := eq (dig "metadata" "labels" "app.kubernetes.io/name" "" $account) "ossc" }}
{{- $isRenamed := lookup "v1" "ServiceAccount" .Release.Namespace $fullname }}
{{- if and $isOwn (not $isRenamed) }}
{{- $isShared := false }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $isOfChart := or (eq (get $labels "app.kubernetes.io/name") "ossc") (hasKey $labels "ossc/keeper") }}
{{- if and (eq (dig "spec" "serviceAccountName" "" .) $name) (not $isOfChart) }}{{ $isShared = true }}{{ end }}
{{- end }}
{{- if not $isShared }}{{ $name }}{{ end }}
{{- end }}
{{- end }}
{{- end }}

{{/* Labels of all objects of the release. Selectors use them, too. */}}
{{- define "ossc.labels" -}}
app.kubernetes.io/name: ossc
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{/* The pull secrets of a service account, which its pods inherit. */}}
{{- define "ossc.pullSecrets" }}
imagePullSecrets:
  {{- range .Values.pullSecrets }}
  - name: {{ quote . }}
  {{- else }} []
  {{- end }}
{{- end }}

{{/* Whose keys the URL of a model needs: `AWS` for S3 and its relatives, `HF` or `MODELSCOPE` for a hub, `AZURE`,
`REGISTRY`, else `OSS`. */}}
{{- define "ossc.store" -}}
{{- if regexMatch "^(s3|gs)://" . }}AWS
{{- else if regexMatch "^(hf|huggingface)://|^https?://(www\\.)?(huggingface\\.co|hf\\.co|hf-mirror\\.com)/" . }}HF
{{- else if regexMatch "^(ms|modelscope)://|^https?://(www\\.)?modelscope\\.(cn|ai)/" . }}MODELSCOPE
{{- else if regexMatch "^(az|azure|as|abfss?|wasbs?)://|^https?://[^/]+(\\.(blob|dfs)\\.|:10000/|/devstoreaccount1/)" . }}AZURE
{{- else if regexMatch "^(oci|ollama)://" . }}REGISTRY
{{- else }}OSS{{ end }}
{{- end }}

{{/* The cloud of a model's URL or of an endpoint, if one endpoint of that cloud can replace another. */}}
{{- define "ossc.cloud" -}}
{{- if hasPrefix "gs://" . }}googleapis
{{- else }}{{ regexFind "^(https?://)?[^/]+" (lower .) | regexFind "aliyuncs|amazonaws|googleapis" }}{{ end }}
{{- end }}

{{/* Not empty if the default endpoint, the first argument, is for the model with the URL in the second. It gets the model's keys, so it
is only for oss://, for s3:// unless it is one of OSS, and for other URLs of its own cloud. */}}
{{- define "ossc.takesEndpoint" -}}
{{- $endpoint := first . }}
{{- $url := last . }}
{{- if hasPrefix "oss://" $url }}true
{{- else if hasPrefix "s3://" $url }}{{ if not (regexMatch "^(https?://)?oss-" $endpoint) }}true{{ end }}
{{- else if regexMatch "^(gs|https?)://" $url }}
{{- $cloud := include "ossc.cloud" $url }}
{{- if and $cloud (eq $cloud (include "ossc.cloud" $endpoint)) (ne (include "ossc.store" $url) "AZURE") }}true{{ end }}
{{- end }}
{{- end }}

{{/* Settings of a model: its own ones, or else the defaults. Adds `store`, and `directory`, where the node has its files. */}}
{{- define "ossc.model" -}}
{{- $model := deepCopy (first .).Values.defaults }}
{{- $url := (last .).from | default (last .).ossPath }}
{{- if not (include "ossc.takesEndpoint" (list ($model.endpoint | default "") $url)) }}{{ $_ := set $model "endpoint" "" }}{{ end }}
{{- range $key, $value := last . }}{{ $_ := set $model $key $value }}{{ end }}
{{- $_ := set $model "store" (include "ossc.store" $url) }}
{{- if not $model.nodeSelector }}{{ $_ := set $model "nodeSelector" (dict "ossc/model" "true") }}{{ end }}
{{- $onDisk := printf "%s/%s" $model.folder $model.name }}
{{- $_ := set $model "directory" (ternary (printf "%s.memory" $onDisk) $onDisk $model.inMemory) }}
{{- toYaml $model }}
{{- end }}

{{/* The image of all pods. A repository with a tag or a digest is the whole name. */}}
{{- define "ossc.image" -}}
{{- $tag := .Values.image.tag | default .Chart.AppVersion }}
{{- .Values.image.repository }}{{ if not (contains ":" (base .Values.image.repository)) }}{{ ternary "@" ":" (hasPrefix "sha256:" $tag) }}{{ $tag }}{{ end }}
{{- end }}

{{/* The nodes of a model, as a term of a node affinity. */}}
{{- define "ossc.nodes" -}}
matchExpressions:
  {{- range $label, $value := .nodeSelector }}
  - {key: {{ $label }}, operator: In, values: [{{ $value | quote }}]}
  {{- end }}
{{- end }}

{{/* The name of a claim's volume. The arguments are the root, the model's name and the namespace. A volume stays `Released` when its
claim is deleted, as with its namespace, so the next claim gets a volume with another name. */}}
{{- define "ossc.volumeName" -}}
{{- $model := index . 1 }}
{{- $name := include "ossc.name" (list (first .).Release.Name $model (last .)) }}
{{- $claim := lookup "v1" "PersistentVolumeClaim" (last .) $model }}
{{- $volume := lookup "v1" "PersistentVolume" "" $name }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/instance" "" $claim) (first .).Release.Name }}{{ $claim.spec.volumeName }}
{{- else if dig "spec" "claimRef" "uid" "" $volume }}{{ include "ossc.name" (list $name (trunc 8 $volume.spec.claimRef.uid)) }}
{{- else }}{{ $name }}{{ end }}
{{- end }}

{{/* Not empty if the cluster has the Prometheus operator. `helm template` learns that from --api-versions. */}}
{{- define "ossc.hasOperator" -}}
{{- if .Capabilities.APIVersions.Has "monitoring.coreos.com/v1" }}true{{ end -}}
{{- end }}

{{/* Not empty if the chart makes the objects of the Prometheus operator. Plain `helm template` cannot know whether the cluster has
the operator. There `metrics.labels` asks for the objects, because it has no other use. Only the API versions of a real cluster,
which Argo CD passes too, include kinds such as apps/v1/Deployment. */}}
{{- define "ossc.makesOperatorObjects" -}}
{{- $knowsCluster := .Capabilities.APIVersions.Has "apps/v1/Deployment" }}
{{- if or (include "ossc.hasOperator" .) (and .Values.metrics.labels (not $knowsCluster)) }}true{{ end -}}
{{- end }}

{{/* The values of `volumes`, with the name of the driver. */}}
{{- define "ossc.volumes" -}}
{{- merge (deepCopy .Values.volumes) (dict "driverName" .Release.Name) | toYaml }}
{{- end }}

{{/* Places a pod on each node of the driver: those of `volumes` and of all models. */}}
{{- define "ossc.onAllNodes" }}
{{- $volumes := include "ossc.volumes" . | fromYaml }}
nodeSelector: {kubernetes.io/os: linux}
tolerations:
  - operator: Exists
{{- if $volumes.nodeSelector }}
{{- $nodes := list (include "ossc.nodes" $volumes) }}
{{- range .Values.models }}
{{- $nodes = append $nodes (include "ossc.model" (list $ .) | fromYaml | include "ossc.nodes") | uniq }}
{{- end }}
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution:
      nodeSelectorTerms:
        {{- range $nodes }}
        - {{ nindent 10 . | trim }}
        {{- end }}
{{- end }}
{{- end }}

{{/* The folders with models, as a JSON list. That of a removed model stays, so that the driver can delete its files. */}}
{{- define "ossc.folders" -}}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (include "ossc.name" (list .Release.Name "csi-node")) }}
{{- $folders := append (dig "data" "folders" "[]" $installed | fromJsonArray) .Values.defaults.folder }}
{{- range .Values.models }}{{ $folders = append $folders (.folder | default $.Values.defaults.folder) }}{{ end }}
{{- uniq $folders | sortAlpha | toJson }}
{{- end }}

{{/* The `volumes.directories` that the driver mounts itself, as a JSON list. One that overlaps a folder of the driver is a host path,
because the mounts would hide each other. */}}
{{- define "ossc.shares" -}}
{{- $volumes := include "ossc.volumes" . | fromYaml }}
{{- $shares := $volumes.directories | default list }}
{{- range $own := include "ossc.folders" . | fromJsonArray | concat (list $volumes.kubeletDir "/var/lib/ossc" "/run/ossc") }}
{{- range $shares }}
{{- if or (hasPrefix (print (clean .) "/") (print (clean $own) "/")) (hasPrefix (print (clean $own) "/") (clean .)) }}{{ $shares = without $shares . }}{{ end }}
{{- end }}
{{- end }}
{{- toJson $shares }}
{{- end }}

{{/* The provider and the audience of the tokens for each cloud of `volumes.podIdentity`, as JSON. */}}
{{- define "ossc.federations" -}}
{{- $audiences := dict "aws" "sts.amazonaws.com" "alibaba" "sts.aliyuncs.com" "azure" "api://AzureADTokenExchange" }}
{{- $all := dict }}
{{- range $cloud, $provider := (include "ossc.volumes" . | fromYaml).podIdentity }}
{{- with $provider }}
{{- $audience := get $audiences $cloud | default (split ":" (toString .))._1 | default (print "https:" .) }}
{{- $_ := set $all $cloud (dict "audience" $audience "provider" (toString .)) }}
{{- end }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/* The driver's settings, which have no secrets. */}}
{{- define "ossc.settings" -}}
{{- $volumes := include "ossc.volumes" . | fromYaml }}
{{- $settings := omit $volumes "driverName" "nodeSelector" "podIdentity" | merge (pick .Values.defaults "folder" "endpoint" "config") }}
{{- $_ := set $settings "name" $volumes.driverName }}
{{- $_ := set $settings "daemonSet" (list .Release.Namespace (include "ossc.name" (list .Release.Name "csi-node"))) }}
{{- $_ := set $settings "credentialsDir" "/etc/ossc/credentials" }}
{{- with include "ossc.shares" . | fromJsonArray }}{{ $_ := set $settings "shares" . }}{{ end }}
{{- with include "ossc.federations" . | fromJson }}{{ $_ := set $settings "federations" . }}{{ end }}
{{- $_ := set $settings "metrics" .Values.metrics.enabled }}
{{- if .Values.peers.enabled }}{{ $_ := set $settings "pskFile" "/etc/ossc/peers/psk" }}{{ end }}
{{- $models := list }}
{{- range .Values.models }}
{{- $model := include "ossc.model" (list $ .) | fromYaml }}
{{- $config := merge (dict "from" ($model.from | default $model.ossPath)) $model.config }}
{{- with $model.endpoint }}{{ $_ := set $config "endpoint" . }}{{ end }}
{{- $models = append $models (set (pick $model "name" "nodeSelector" "folder" "inMemory" "copy") "config" $config) }}
{{- end }}
{{- set $settings "models" $models | toPrettyJson }}
{{- end }}

{{/* The mounts by which a container manages the models of its node. */}}
{{- define "ossc.nodeMounts" }}
- {name: settings, mountPath: /etc/ossc/driver, readOnly: true}
# The same paths as on the node, which also gets the tmpfs of each model in memory.
{{- range $index, $folder := include "ossc.folders" . | fromJsonArray }}
- {name: folder-{{ $index }}, mountPath: {{ quote $folder }}, mountPropagation: Bidirectional}
{{- end }}
# Links to the models, and the socket of the keeper.
- {name: links, mountPath: /run/ossc}
- {name: state, mountPath: /var/lib/ossc}
# Programs that outlive an agent refuse readers of incomplete files.
- {name: bpf, mountPath: /sys/fs/bpf, mountPropagation: HostToContainer}
{{- end }}

{{/* Their volumes. The arguments are the root and the name of the ConfigMap with the settings. */}}
{{- define "ossc.nodeVolumes" }}
- name: settings
  configMap: {name: {{ last . }}}
{{- range $index, $folder := include "ossc.folders" (first .) | fromJsonArray }}
- name: folder-{{ $index }}
  hostPath: {path: {{ quote $folder }}, type: DirectoryOrCreate}
{{- end }}
- name: links
  hostPath: {path: /run/ossc, type: DirectoryOrCreate}
- name: state
  hostPath: {path: /var/lib/ossc, type: DirectoryOrCreate}
- name: bpf
  hostPath: {path: /sys/fs/bpf, type: Directory}
{{- end }}

{{/* The default AppArmor profile makes /sys/fs/bpf read-only, and hides readers from the agent. Kubernetes before 1.30 has an
annotation instead of this field. */}}
{{- define "ossc.unconfined" -}}
{{- if semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version }}appArmorProfile: {type: Unconfined}{{ end -}}
{{- end }}

{{/* That annotation of a pod. The arguments are the root and the name of the container. */}}
{{- define "ossc.unconfinedAnnotation" -}}
{{- with first . }}{{ if semverCompare "<1.30-0" .Capabilities.KubeVersion.Version -}}
container.apparmor.security.beta.kubernetes.io/{{ last $ }}: unconfined
{{- end }}{{ end -}}
{{- end }}
