"""Renders the Helm chart."""

import json
import re
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory

import yaml
from helm_python import Chart

ROOT = Path(__file__).resolve().parents[4]
FOLDER = ROOT / "packaging/helm/ossc"
CHART = Chart.load(FOLDER)
# The namespace of the release, whose pods may be privileged.
NAMESPACE = "ossc"


def for_version(version, load=Chart.load):
    """The chart as a cluster with this version of Kubernetes and with the Prometheus operator sees it."""
    with TemporaryDirectory() as folder:
        shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
        for template in Path(folder, "templates").iterdir():
            text = template.read_text().replace(".Capabilities.KubeVersion.Version", f'"{version}.0"')
            template.write_text(text.replace('.Capabilities.APIVersions.Has "monitoring.coreos.com/v1"', "true"))
        return load(folder)


def in_cluster(objects, load=Chart.load):
    """The chart as it sees a cluster without the Prometheus operator, whose namespace has these accounts and pods."""
    # The library renders without a cluster, so each `lookup` becomes a search in a table.
    table = {f"{each['kind']}/{each['metadata']['name']}": each for each in objects}
    table["Pod/"] = {"items": [each for each in objects if each["kind"] == "Pod"]}
    literal = json.dumps(json.dumps(table))

    def search(call):
        kind, name = call.groups()
        return f'(get (fromJson {literal}) (print "{kind}/" {name}) | default dict)'

    with TemporaryDirectory() as folder:
        shutil.copytree(FOLDER, folder, dirs_exist_ok=True)
        for template in Path(folder, "templates").iterdir():
            text = template.read_text().replace('.Capabilities.APIVersions.Has "apps/v1/Deployment"', "true")
            text = re.sub(r'lookup "v1" "(ServiceAccount|Pod)" \.Release\.Namespace (\$\w+|"")', search, text)
            template.write_text(text)
        return load(folder)


def as_dependency(source):
    """A chart that has the one in this folder as its part."""
    dependency = {"name": "ossc", "version": CHART.version, "condition": "ossc.enabled"}
    with TemporaryDirectory() as folder:
        shutil.copytree(source, Path(folder, "charts/ossc"), symlinks=True)
        parent = {"apiVersion": "v2", "name": "platform", "version": "9.0.0", "dependencies": [dependency]}
        Path(folder, "Chart.yaml").write_text(yaml.dump(parent))
        return Chart.load(folder)


def render(values, chart=CHART):
    """The objects that a release named `ossc` has with these values."""
    files = chart.render(values, name="ossc", namespace=NAMESPACE)
    texts = [text for name, text in files.items() if name.endswith(".yaml")]
    return [each for text in texts for each in yaml.safe_load_all(text) if each]
