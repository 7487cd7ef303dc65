"""A client of the API server. Polling with kubectl would take the processors from the cluster."""

import json
from functools import cache
from typing import Any

import requests

from .layout import API_CERTIFICATE, CONTROL, NODES, kubeconfig
from .process import TIMEOUT, wait_for

Object = dict[str, Any]
GROUPS = {
    "customresourcedefinitions": "apis/apiextensions.k8s.io/v1",
    "daemonsets": "apis/apps/v1",
    "jobs": "apis/batch/v1",
    "csinodes": "apis/storage.k8s.io/v1",
    "podmonitors": "apis/monitoring.coreos.com/v1",
}


@cache
def session() -> requests.Session:
    client = requests.Session()
    client.verify = str(API_CERTIFICATE)
    token = json.loads(kubeconfig("admin").read_text())["users"][0]["user"]["token"]
    client.headers["Authorization"] = f"Bearer {token}"
    return client


def request(method: str, path: str, namespace: str = "", body: Object | None = None, **query: str) -> requests.Response:
    """`path` is such as `pods/NAME/log`."""
    group = GROUPS.get(path.partition("/")[0], "api/v1")
    url = f"https://{CONTROL}/{group}/{f'namespaces/{namespace}/' if namespace else ''}{path}"
    headers = {"Content-Type": "application/merge-patch+json"} if method == "PATCH" else {}
    return session().request(method, url, params=query, json=body, headers=headers, timeout=TIMEOUT)


def get(path: str, namespace: str = "", **query: str) -> Object:
    """An object, which is empty if it does not exist."""
    response = request("GET", path, namespace, None, **query)
    assert response.ok or response.status_code == requests.codes.not_found, response.text
    return response.json() if response.ok else {}


def items(resource: str, namespace: str = "", **query: str) -> list[Object]:
    return get(resource, namespace, **query)["items"]


def create(resource: str, namespace: str, body: Object) -> Object:
    response = request("POST", resource, namespace, body)
    assert response.ok, response.text
    return response.json()


def patch(path: str, namespace: str, body: Object) -> None:
    response = request("PATCH", path, namespace, body)
    assert response.ok, response.text


def delete(path: str, namespace: str = "", **query: str) -> None:
    """Deletes an object or a collection, if it exists."""
    response = request("DELETE", path, namespace, None, **query)
    assert response.ok or response.status_code == requests.codes.not_found, response.text


def is_ready(pod_or_node: Object) -> bool:
    conditions = pod_or_node.get("status", {}).get("conditions", [])
    return any(each["type"] == "Ready" and each["status"] == "True" for each in conditions)


def wait_for_nodes() -> None:
    def are_ready() -> bool:
        try:
            return all(is_ready(get(f"nodes/{node}")) for node in NODES)
        except (requests.ConnectionError, AssertionError):
            return False

    wait_for("the nodes to be ready", are_ready)


def add_namespace(name: str, level: str) -> None:
    """Creates a namespace that enforces this level of Pod Security, unless it exists."""
    if not get(f"namespaces/{name}"):
        create("namespaces", "", {"metadata": {"name": name}})
    patch(f"namespaces/{name}", "", {"metadata": {"labels": {"pod-security.kubernetes.io/enforce": level}}})
    wait_for(f"the service account of {name}", lambda: get("serviceaccounts/default", name))


def set_secret(name: str, namespace: str, data: dict[str, str]) -> None:
    if get(f"secrets/{name}", namespace):
        patch(f"secrets/{name}", namespace, {"stringData": data})
    else:
        create("secrets", namespace, {"metadata": {"name": name}, "stringData": data})
