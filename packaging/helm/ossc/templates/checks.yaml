{{- /* Mistakes that values.schema.json cannot find, or not explain. Makes no object. */}}
{{- if not .Values.image.repository }}
{{- fail "image.repository is missing: push the image of `cargo xtask dist` to your registry, and name it here" }}
{{- end }}
{{- with .Values.credentials }}
{{- if ne (empty .accessKeyId) (empty .accessKeySecret) }}
{{- fail "credentials: accessKeyId and accessKeySecret belong together" }}
{{- end }}
{{- end }}
{{- $level := lookup "v1" "Namespace" "" .Release.Namespace | dig "metadata" "labels" "pod-security.kubernetes.io/enforce" "privileged" }}
{{- if ne $level "privileged" }}
{{- fail (printf "namespace %s enforces the level %q, but the driver is a privileged pod. Run: kubectl label --overwrite namespace %s pod-security.kubernetes.io/enforce=privileged" .Release.Namespace $level .Release.Namespace) }}
{{- end }}
{{- $hasCluster := lookup "v1" "Namespace" "" "kube-system" }}
{{- $installed := lookup "v1" "ConfigMap" .Release.Namespace (include "ossc.name" (list .Release.Name "csi-node")) }}
{{- $driver := (dig "data" "driver.json" "{}" $installed | fromJson).name }}
{{- if and $driver (ne $driver (include "ossc.volumes" . | fromYaml).driverName) }}
{{- $volumes := list }}
{{- range (lookup "v1" "PersistentVolume" "" "").items }}{{ $volumes = append $volumes .spec }}{{ end }}
{{- range (lookup "v1" "Pod" "" "").items }}{{ range .spec.volumes }}{{ if .csi }}{{ $volumes = append $volumes . }}{{ end }}{{ end }}{{ end }}
{{- range $volumes }}
{{- if eq (dig "csi" "driver" "" .) $driver }}
{{- fail (printf "volumes.driverName cannot change while pods or claims have volumes of the driver %s. Keep that name, or remove them first" $driver) }}
{{- end }}
{{- end }}
{{- end }}
{{- $names := list }}
{{- $stores := list }}
{{- range .Values.models }}
{{- $model := include "ossc.model" (list $ .) | fromYaml }}
{{- if has .name $names }}
{{- fail (printf "models: the name %q is taken; give each model its own" .name) }}
{{- end }}
{{- $names = append $names .name }}
{{- range $namespace := $model.namespaces }}
{{- if and $hasCluster (ne . $.Release.Namespace) (not (lookup "v1" "Namespace" "" .)) }}
{{- fail (printf "model %s: namespace %s does not exist. Run: kubectl create namespace %s" $model.name . .) }}
{{- end }}
{{- $volume := lookup "v1" "PersistentVolume" "" (include "ossc.volumeName" (list $ $model.name .)) }}
{{- if eq (dig "status" "phase" "" $volume) "Released" }}
{{- fail (printf "model %s: its claim in namespace %s waits for the volume of an earlier claim. Run: kubectl -n %s delete pvc %s" $model.name . . $model.name) }}
{{- end }}
{{- if dig "spec" "hostPath" false $volume }}
{{- fail (printf "model %s: its claim in namespace %s has a host path, which Kubernetes cannot change to a volume of the driver. Delete its pods, upgrade without its namespaces, and add them again" $model.name $namespace) }}
{{- end }}
{{- with dig "spec" "nodeAffinity" "required" "nodeSelectorTerms" nil $volume }}
{{- if ne (toJson (first .)) (include "ossc.nodes" $model | fromYaml | toJson) }}
{{- fail (printf "model %s: Kubernetes cannot change the nodeSelector of its claim in namespace %s. Give the model another name, or delete its pods, upgrade without its namespaces, and add them again" $model.name $namespace) }}
{{- end }}
{{- end }}
{{- range list $volume (lookup "v1" "PersistentVolumeClaim" . $model.name) }}
{{- if dig "metadata" "deletionTimestamp" false . }}
{{- fail (printf "model %s: its earlier claim in namespace %s is still being deleted. Delete the pods that use it, and try again" $model.name $namespace) }}
{{- end }}
{{- end }}
{{- end }}
{{- $stores = append $stores $model.store | uniq }}
{{- if and (hasPrefix "oss://" (.from | default .ossPath)) (not $model.endpoint) }}
{{- fail (printf "model %s has no endpoint, such as https://oss-cn-hangzhou-internal.aliyuncs.com" .name) }}
{{- end }}
{{- if regexMatch "[?&]sig=" (.from | default .ossPath) }}
{{- fail (printf "model %s: its URL has a SAS, which everyone could read; put it into the secret of credentials.existingSecret as AZURE_STORAGE_SAS_TOKEN" .name) }}
{{- end }}
{{- if and $model.copy (not $model.inMemory) }}
{{- fail (printf "model %s: only a model in memory has a copy; set inMemory as well, or remove copy" .name) }}
{{- end }}
{{- end }}
{{- range prepend .Values.models .Values.defaults }}
{{- $owner := ternary (print "model " .name) "defaults" (hasKey . "name") }}
{{- $config := .config | default dict }}
{{- range list "from" "ossPath" "endpoint" "modelDir" "inMemory" "copyDir" }}
{{- if hasKey $config . }}
{{- fail (printf "%s: config.%s has no effect; use the setting of the chart beside config" $owner .) }}
{{- end }}
{{- end }}
{{- if hasKey $config "onChange" }}
{{- fail (printf "%s: config.onChange has no effect, because a volume keeps its version; remove it" $owner) }}
{{- end }}
{{- if contains "@" ($config.originProxy | default "") }}
{{- fail (printf "%s: config.originProxy has a password, which everyone could read; put it into the secret of credentials.existingSecret as OSSC_ORIGIN_PROXY" $owner) }}
{{- end }}
{{- end }}
{{- with .Values.credentials }}
{{- if and .accessKeyId (has "OSS" $stores) (has "AWS" $stores) }}
{{- fail "credentials.accessKeyId is for one store, but the models are in two: name a secret with the keys of both in credentials.existingSecret" }}
{{- end }}
{{- if and .token (has "HF" $stores) (has "MODELSCOPE" $stores) }}
{{- fail "credentials.token is for one hub, but the models are on two: name a secret with HF_TOKEN and MODELSCOPE_API_TOKEN in credentials.existingSecret" }}
{{- end }}
{{- if and .existingSecret (or .accessKeyId .token) }}
{{- fail "credentials: existingSecret replaces accessKeyId and token; put them into that secret" }}
{{- end }}
{{- end }}
