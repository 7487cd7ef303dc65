"""Checks the objects that the Helm chart makes of several sets of values, and its messages about mistakes. Also checks the
kustomize base and the examples. The tests in tests/kubernetes run the chart in a cluster."""

import json
import re
import sys
from functools import cache

import base
import kubernetes_validate
import yaml
from chart import CHART, NAMESPACE, ROOT, as_dependency, for_version, in_cluster, render
from helm_python import HelmError

# The oldest that Chart.yaml allows, the last one without the field `appArmorProfile`, the next, and the newest with a schema.
VERSIONS = ["1.25", "1.29", "1.30", "1.37"]
BEFORE_APPARMOR_PROFILES = ["1.25", "1.29"]
CHARTS = {version: for_version(version) for version in VERSIONS}
# Kinds of the Prometheus operator, for which Kubernetes has no schema.
FOREIGN = {"PodMonitor", "PrometheusRule"}
# Kinds without a namespace.
OF_CLUSTER = "CSIDriver|ClusterRole.*|PersistentVolume|ValidatingAdmissionPolicy.*"
# Secrets of the user, or optional ones.
EXISTING = {"oss", "ossc-credentials", "peers"}
DOCUMENTED = (ROOT / "docs/reference/configuration.md").read_text()
SECRET = "a-secret-of-the-test"


def values(*models, **more):
    defaults = {"endpoint": "https://oss-cn-hangzhou-internal.aliyuncs.com"} | more.pop("defaults", {})
    return {"image": {"repository": "registry.example/ossc"}, "models": list(models), "defaults": defaults} | more


def model(name, **more):
    return {"name": name, "ossPath": f"oss://models/{name}/", "namespaces": ["inference"]} | more


def from_s3(name):
    return {"name": name, "from": f"s3://models/{name}/", "namespaces": ["inference"]}


def from_hub(name, **more):
    return {"name": name, "from": f"hf://Qwen/{name}", "namespaces": ["inference"]} | more


KEY = {"accessKeyId": "id", "accessKeySecret": SECRET}
SETS = {
    "no model": values(),
    "one model": values(model("qwen3"), credentials={"ramRole": "ossc-model-reader"}),
    "ten models": values(*(model(f"m{n}-" + "x" * 50, namespaces=["a", "b"]) for n in range(10)), credentials=KEY),
    # The second name would be a number without quotes.
    "in memory": values(model("qwen3", inMemory=True, copy=True), model("1e5", inMemory=True)),
    "existing secrets": values(
        model("qwen3"), peers={"enabled": False}, credentials={"existingSecret": "oss"}, pullSecrets=["registry"]
    ),
    "S3": values(from_s3("qwen3"), defaults={"endpoint": ""}, credentials=KEY | {"ramRole": "arn:aws:iam::1:role/r"}),
    # The endpoint among the defaults is that of the bucket.
    "hub": values(from_hub("qwen3"), model("r1"), credentials=KEY | {"token": SECRET}),
    "everything": values(
        model("qwen3", inMemory=True, copy=True, nodeSelector={"pool": "large"}, folder="/mnt/nvme"),
        model("r1", config={"exclude": ["*.bin"], "peers": {"gbps": 100}}, priorityClassName="high"),
        volumes={"driverName": "models", "nodeSelector": {"gpu": "true"}, "diskBudget": "500Gi"}
        | {"podIdentity": {"aws": True}, "namespaceBudgets": {"*": "10%"}, "directories": ["/mnt/shared"]},
        defaults={"requestsAfterLoad": {"cpu": "50m"}},
        credentials=KEY,
        peers={"existingSecret": "peers"},
        metrics={"enabled": True, "labels": {"release": "prometheus"}},
        cleanUp=True,
        pullSecrets=["registry"],
    ),
}

# Wrong values, and a part of the message that says what is wrong.
MISTAKES = [
    (values(model("qwen3", inmemory=True)), "'inmemory' not allowed"),
    (values(model("Qwen3")), "/models/0/name"),
    (values({"name": "qwen3"}), "missing property 'ossPath'"),
    (values(model("qwen3"), image={}), "image.repository is missing"),
    (values(model("qwen3"), model("qwen3")), 'the name "qwen3" is taken'),
    (values(model("qwen3", endpoint="")), "model qwen3 has no endpoint"),
    (values(model("qwen3", copy=True)), "only a model in memory has a copy"),
    (values(model("qwen3", config={"exlude": ["*.bin"]})), "exlude"),
    (values(model("qwen3", config={"peers": {"gpbs": 100}})), "gpbs"),
    (values(model("qwen3", config={"modelDir": "/m"})), "config.modelDir has no effect"),
    (values(model("qwen3", config={"originProxy": "http://u:p@h:1"})), "originProxy has a password"),
    (values(defaults={"config": {"originProxy": "http://u:p@h:1"}}), "defaults: config.originProxy has a password"),
    (values(defaults={"config": {"inMemory": True}}), "defaults: config.inMemory has no effect"),
    (values(defaults={"config": {"onChange": "restart"}}), "config.onChange has no effect"),
    (values(volumes={"diskbudget": "1G"}), "'diskbudget' not allowed"),
    (values(volumes={"diskBudget": "much"}), "/volumes/diskBudget"),
    (values(model("qwen3"), credentials={"accessKeyId": "id"}), "belong together"),
    (values(model("qwen3"), from_s3("r1"), credentials=KEY), "the models are in two"),
    (values(from_hub("qwen3") | {"from": "az://models@one/m/?sv=1&sig=a"}), "its URL has a SAS"),
    (values(from_hub("qwen3") | {"from": "hg://a/b"}), "/models/0/from"),
    (values(from_hub("qwen3"), from_hub("r1") | {"from": "ms://a/b"}, credentials={"token": "t"}), "on two"),
    (values(from_hub("qwen3"), credentials={"token": "t", "existingSecret": "oss"}), "existingSecret replaces"),
]


def find(value, key):
    """All values of a key, at any depth."""
    if isinstance(value, dict):
        for name, child in value.items():
            if name == key:
                yield child
            yield from find(child, key)
    elif isinstance(value, list):
        for child in value:
            yield from find(child, key)


def check_token():
    """The driver gets the token of a hub from a secret."""
    for url, name in [("hf://Qwen/qwen3", "HF_TOKEN"), ("https://modelscope.cn/models/a/b", "MODELSCOPE_API_TOKEN")]:
        objects = render(values(from_hub("qwen3") | {"from": url}, credentials={"token": SECRET}))
        [secret] = [each for each in objects if each["kind"] == "Secret" and name in each.get("stringData", {})]
        assert secret["stringData"] == {name: SECRET}
        assert secret["metadata"]["name"] in find(objects, "secretName")


def check_endpoints():
    """The default endpoint, which gets a model's keys, stays with its kind of store."""
    minio, oss = "http://minio:9000", "https://oss-cn-hangzhou-internal.aliyuncs.com"
    aws, google = "https://s3.eu-west-1.amazonaws.com", "https://storage-a.p.googleapis.com"
    endpoints = [minio, oss, aws, google, "https://two.blob.core.windows.net"]
    taken = {
        "https://one.blob.core.windows.net/models/m/": [],
        "https://amazonaws.dfs.core.windows.net/models/m/": [],
        "http://azurite:10000/one/models/m/": [],
        "az://models@one/m/": [],
        "abfss://models@one.dfs.core.windows.net/m/": [],
        "oci://registry.cn-hangzhou.aliyuncs.com/org/m:1": [],
        "ollama://qwen2.5:0.5b": [],
        "hf://org/amazonaws": [],
        "oss://models/m/": endpoints,
        "s3://models/m/": [each for each in endpoints if each != oss],
        "gs://models/m/": [google],
        "https://storage.googleapis.com/models/m/": [google],
        "https://models.s3.amazonaws.com/m/": [aws],
        "https://models.oss-cn-hangzhou.aliyuncs.com/m/": [oss],
    }
    for url, expected in taken.items():
        for endpoint in endpoints:
            models = [{"name": "a", "from": url}, {"name": "b", "from": url, "endpoint": "http://own"}]
            [settings] = find(render(values(*models, defaults={"endpoint": endpoint})), "driver.json")
            found = [each["config"].get("endpoint") for each in json.loads(settings)["models"]]
            assert found == [endpoint if endpoint in expected else None, "http://own"], (url, endpoint, found)


def check_key():
    """Models in Azure and in registries do not count as a second store for the chart's access key."""
    urls = ["az://models@one/m/", "https://one.blob.core.windows.net/models/m/", "oci://ghcr.io/org/m:1"]
    others = [{"name": f"m{index}", "from": url} for index, url in enumerate(urls)]
    [entries] = find(render(values(from_s3("qwen3"), *others, credentials=KEY)), "stringData")
    assert set(entries) == {"AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"}, entries


def check(values, version):
    objects = {}
    for each in render(values, CHARTS[version]):
        namespace = each["metadata"].get("namespace", NAMESPACE)
        key = (each["kind"], namespace, each["metadata"]["name"])
        assert key not in objects, f"two objects are named {key}"
        objects[key] = each
        check_object(*key, each, version)
    image = values["image"]["repository"] + ":" + CHART.metadata["appVersion"]
    assert set(find(list(objects.values()), "image")) == {image}
    names = {name for kind, _, name in objects if kind in ("Secret", "ConfigMap")} | EXISTING
    for each in objects.values():
        for template in find(each, "template"):
            check_references(template["spec"], names)
    for model in values["models"]:
        check_model(values["defaults"] | model, objects)
    return len(objects)


@cache
def validate(text, version):
    """Many objects are the same for all values, and each validation reads a large schema."""
    kubernetes_validate.validate(json.loads(text), version, strict=True)


def check_object(kind, namespace, name, each, version):
    assert re.fullmatch("[a-z0-9]([a-z0-9-]{,61}[a-z0-9])?", name), name
    # kubectl would put a rendered object without one into its default namespace.
    assert ("namespace" in each["metadata"]) != bool(re.fullmatch(OF_CLUSTER, kind)), (kind, name)
    if kind not in FOREIGN:
        validate(json.dumps(each), version)
    # Namespaces of models may enforce `restricted`: they get nothing but claims.
    assert namespace == NAMESPACE or kind == "PersistentVolumeClaim", (kind, namespace, name)
    if "/sys/fs/bpf" in find(each, "mountPath") and not any(find(each, "privileged")):
        # Otherwise it is read-only on nodes with AppArmor.
        template = each["spec"]["template"]
        container = template["spec"]["containers"][0]
        old = "container.apparmor.security.beta.kubernetes.io/" + container["name"]
        is_new = container["securityContext"].get("appArmorProfile") == {"type": "Unconfined"}
        is_old = (template["metadata"].get("annotations") or {}).get(old) == "unconfined"
        wants_old = version in BEFORE_APPARMOR_PROFILES
        assert (is_old, is_new) == (wants_old, not wants_old), f"{name} cannot pin eBPF programs in {version}"
    if ["ossc-agent", "csi", "clean-up"] in find(each, "command"):
        assert any(find(each, "hostPID")), f"{name} cannot see the volumes of its node"
    assert kind == "Secret" or SECRET not in json.dumps(each), f"{kind} {name} has a secret"


def check_references(pod, names):
    """Each volume of a pod is mounted, and each secret or ConfigMap exists."""
    volumes = {volume["name"] for volume in pod.get("volumes", [])}
    assert volumes == {mount["name"] for mounts in find(pod, "volumeMounts") for mount in mounts}, volumes
    used = {each["name"] for each in find(pod, "configMap")}
    assert used | set(find(pod, "secretName")) <= names, used - names


def check_model(model, objects):
    """The driver has known settings for the model, and its folder. The claims lead to the driver."""
    settings = json.loads(objects["ConfigMap", NAMESPACE, "ossc-csi-node"]["data"]["driver.json"])
    [config] = [each["config"] for each in settings["models"] if each["name"] == model["name"]]
    keys = {*config, *config.get("peers", {})} - {"peers"}
    assert all(re.search(rf"`(peers\.|prefetch\.)?{key}`", DOCUMENTED) for key in keys), keys
    assert ("endpoint" in config) == config["from"].startswith("oss://"), config
    folder = model.get("folder", CHART.values["defaults"]["folder"])
    assert folder in find(objects["DaemonSet", NAMESPACE, "ossc-csi-node"], "mountPath")
    assert ("CSIDriver", NAMESPACE, settings["name"]) in objects
    for namespace in model["namespaces"]:
        claim = objects["PersistentVolumeClaim", namespace, model["name"]]
        volume = objects["PersistentVolume", NAMESPACE, claim["spec"]["volumeName"]]["spec"]
        assert volume["claimRef"] == {"namespace": namespace, "name": model["name"]}
        assert volume["csi"]["driver"] == settings["name"]
        assert volume["csi"]["volumeAttributes"] == {"model": model["name"]}


def check_keeper():
    """No change of models or keys replaces the keepers, which hold the readers while the drivers are replaced."""
    sets = [SETS[title] for title in ("no model", "one model", "S3", "in memory")]
    sets.append(values(model("qwen3", nodeSelector={"pool": "large"})))
    keepers = [each for values in sets for each in render(values) if each["metadata"]["name"] == "ossc-keeper"]
    assert keepers == [keepers[0]] * len(sets)


def check_memory_namespaces():
    """An empty list allows no namespace, and the default all."""
    for volumes, expected in [({}, ["*"]), ({"memoryNamespaces": []}, [])]:
        [settings] = find(render(values(volumes=volumes)), "driver.json")
        assert json.loads(settings)["memoryNamespaces"] == expected


def check_rendering():
    """The chart needs no cluster, and takes each way to name an image."""
    monitored = values(metrics={"enabled": True}, peers={"existingSecret": "peers"})
    assert not FOREIGN & {each["kind"] for each in render(monitored)}
    assert FOREIGN.issubset(each["kind"] for each in render(monitored, CHARTS[VERSIONS[-1]]))
    name, digest = "registry:5000/ossc", "sha256:" + "0" * 64
    for end, tag, expected in [(f"@{digest}", "", f"@{digest}"), ("", digest, f"@{digest}"), (":1", "", ":1"), ("", "1", ":1")]:
        assert set(find(render(values(image={"repository": name + end, "tag": tag})), "image")) == {name + expected}


def check_operator_objects():
    """Labels for Prometheus ask for the operator's objects, unless the cluster is known to lack the operator."""
    labelled = values(metrics={"enabled": True, "labels": {"release": "prometheus"}})

    rendered = {each["kind"] for each in render(labelled)}
    assert FOREIGN.issubset(rendered)

    installed = {each["kind"] for each in render(labelled, in_cluster([]))}
    assert FOREIGN.isdisjoint(installed)


def check_installed_account():
    """The upgrade of a subchart keeps an account with the name of the release, unless the parent shares it."""

    def account(name, program="ossc"):
        return {"kind": "ServiceAccount", "metadata": {"name": name, "labels": {"app.kubernetes.io/name": program}}}

    def pod(name, account_name, labels):
        return {"kind": "Pod", "metadata": {"name": name, "labels": labels}, "spec": {"serviceAccountName": account_name}}

    driver = pod("driver", "ossc", {"app.kubernetes.io/name": "ossc"})
    keeper = pod("keeper", "ossc", {"ossc/keeper": "ossc"})
    for installed, expected in [
        ([], "ossc-ossc"),
        ([account("ossc"), driver, keeper, pod("parent", "default", None)], "ossc"),
        ([account("ossc"), driver, keeper, pod("parent", "ossc", None)], "ossc-ossc"),
        ([account("ossc", program="platform")], "ossc-ossc"),
        ([account("ossc"), account("ossc-ossc")], "ossc-ossc"),
    ]:
        objects = render({"ossc": values()}, in_cluster(installed, as_dependency))
        lasting = [each for each in objects if "helm.sh/hook" not in json.dumps(each)]

        accounts = [each["metadata"]["name"] for each in lasting if each["kind"] == "ServiceAccount"]
        assert accounts == [expected], (installed, accounts)
        assert set(find(lasting, "serviceAccountName")) == {expected}


def check_subchart():
    """A subchart leaves the name of the release to its parent. Its role binding keeps its name, so an upgrade replaces the subject."""
    own = values(metrics={"enabled": True}, peers={"existingSecret": "peers"})
    chart, parent = CHARTS[VERSIONS[-1]], for_version(VERSIONS[-1], as_dependency)

    def as_part(values):
        return render({"ossc": values | {"enabled": True}, "global": {"a": 1}}, parent)

    alone, part = render(own, chart), as_part(own)
    # That of the CSIDriver is `volumes.driverName`.
    assert [each["kind"] for each in part if each["metadata"]["name"] == "ossc"] == ["CSIDriver"]
    named = own | {"serviceAccountName": "driver"}
    for objects, account in [(alone, "ossc"), (part, "ossc-ossc"), (render(named, chart), "driver"), (as_part(named), "driver")]:
        lasting = [each for each in objects if "helm.sh/hook" not in json.dumps(each)]
        assert [each["metadata"]["name"] for each in lasting if each["kind"] == "ServiceAccount"] == [account]
        assert set(find(lasting, "serviceAccountName")) == {account}
        [binding] = [each for each in lasting if each["kind"] == "ClusterRoleBinding"]
        assert binding["metadata"]["name"] == "ossc-ossc-csi-node"
        assert binding["subjects"] == [{"kind": "ServiceAccount", "name": account, "namespace": NAMESPACE}]
        [[condition]] = find(lasting, "matchConditions")
        assert condition["expression"].endswith(f":{NAMESPACE}:{account}'")
    renamed = [re.sub("ossc-ossc(?!-)", "ossc", json.dumps(each)) for each in part]
    assert sorted(renamed) == sorted(map(json.dumps, alone))


def check_pod_identity():
    """The kubelet makes tokens, and the driver reads service accounts, only for the clouds that are named."""
    for clouds, audiences in [
        ({}, []),
        ({"aws": True, "azure": "tenant"}, ["sts.amazonaws.com", "api://AzureADTokenExchange"]),
        ({"alibaba": "acs:ram::1:oidc-provider/ack"}, ["sts.aliyuncs.com"]),
        ({"google": "identitynamespace:p.svc.id.goog:https://container.googleapis.com/v1/c"}, ["p.svc.id.goog"]),
        ({"google": "//iam.googleapis.com/projects/1"}, ["https://iam.googleapis.com/projects/1"]),
    ]:
        objects = render(values(volumes={"podIdentity": clouds}))
        [settings] = find(objects, "driver.json")
        assert list(find(objects, "audience")) == list(find(json.loads(settings), "audience")) == audiences
        assert (["serviceaccounts"] in find(objects, "resources")) == bool(clouds)


def check_shares():
    """The kubelet touches no share, unless that overlaps the folder of the models."""
    shares, overlapping = ["/mnt/shared", "/data/models-2"], ["/data", "/data/models/shared/"]
    objects = render(values(volumes={"directories": shares + overlapping}, defaults={"folder": "/data/models"}))
    [settings] = find(objects, "driver.json")
    assert json.loads(settings)["shares"] == shares
    assert set(find(objects, "path")) & {*shares, *overlapping} == set(overlapping)


def pods(value):
    """All complete pod specifications, at any depth."""
    if isinstance(value, dict) and isinstance(value.get("containers"), list) and "volumes" in value:
        yield value
    for child in value.values() if isinstance(value, dict) else value if isinstance(value, list) else []:
        yield from pods(child)


def check_example(path):
    """The example gets its model from ossc, and a namespace that enforces `restricted` accepts its pods."""
    text, is_alone = path.read_text(), path.parent.name == "without-driver"
    assert is_alone or "pvc://qwen3/" in text or "csi: {driver: ossc, readOnly: true," in text, path
    for document in yaml.safe_load_all(text):
        if document.get("apiVersion") == "apps/v1" or document.get("kind", "").startswith("PersistentVolume"):
            kubernetes_validate.validate(document, VERSIONS[-1], strict=True)
        for spec in pods(document):
            pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "example"}, "spec": spec}
            kubernetes_validate.validate(pod, VERSIONS[-1], strict=True)
            # https://kubernetes.io/docs/concepts/security/pod-security-standards/#restricted
            assert spec["securityContext"]["runAsNonRoot"], path
            assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}, path
            assert all(("emptyDir" if is_alone else "csi") in volume for volume in spec["volumes"]), path
            check_references(spec, set())
            # One container without these limits would rule out the QoS class Guaranteed.
            for container in spec.get("initContainers", []):
                assert container["resources"]["limits"].keys() == {"cpu", "memory"}, (path, container["name"])
            for container in spec["containers"] + spec.get("initContainers", []):
                rights = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
                rights |= {"readOnlyRootFilesystem": True} if is_alone else {}
                assert container["securityContext"] == rights, (path, container["name"])


check_token()
check_endpoints()
check_key()
check_keeper()
check_rendering()
check_operator_objects()
check_installed_account()
check_subchart()
check_pod_identity()
check_shares()
check_memory_namespaces()
guide = (ROOT / "docs/guides/kubernetes.md").read_text()
guide = {"defaults": {}} | yaml.safe_load(re.search(r"```yaml\n# values.yaml\n(.*?)```", guide, re.DOTALL)[1])
print("the guide", check(guide, VERSIONS[-1]), "objects")
for title, each in SETS.items():
    for version in VERSIONS:
        print(title, version, check(each, version), "objects")
for each, message in MISTAKES:
    try:
        render(each)
    except HelmError as error:
        assert message in str(error), (message, error)
    else:
        raise AssertionError(f"accepted, although: {message}")
workspace = re.search(r'^version = "(.*)"', (ROOT / "Cargo.toml").read_text(), re.MULTILINE)[1]
assert CHART.version == CHART.metadata["appVersion"] == workspace, "Chart.yaml has another version than Cargo.toml"
assert base.FILE.read_text() == base.base(), f"{base.FILE} is out of date; run: {sys.executable} -B {base.PROGRAM}"
examples = list((ROOT / "packaging/examples").rglob("*.yaml"))
assert examples
for example in examples:
    check_example(example)
