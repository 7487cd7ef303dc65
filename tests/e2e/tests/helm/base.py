"""Renders the kustomize base from the chart. As a program, it writes the base's file."""

import re

from chart import CHART, NAMESPACE, ROOT

FILE = ROOT / "packaging/kustomize/ossc.yaml"
PROGRAM = "tests/e2e/tests/helm/base.py"
VALUES = {"image": {"repository": "ossc"}, "peers": {"existingSecret": "ossc-peers"}}


def base():
    """The objects of a release without models, except for the hooks of Helm."""
    files = CHART.render(VALUES, name="ossc", namespace=NAMESPACE)
    texts = [text for name, text in sorted(files.items()) if name.endswith(".yaml") and "helm.sh/hook" not in text]
    documents = [each.strip() for text in texts for each in re.split("^---$", text, flags=re.MULTILINE)]
    lines = "\n---\n".join(filter(None, documents)).splitlines()
    header = f"# Generated from packaging/helm/ossc by {PROGRAM}. Do not edit.\n"
    return header + "".join(line.rstrip() + "\n" for line in lines if line.strip())


if __name__ == "__main__":
    FILE.write_text(base())
