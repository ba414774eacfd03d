"""Stands in for the Kubernetes API, as far as the chart's `lookup` needs it.

    kubernetes_api.py PORT MANIFESTS.yaml

The StatefulSets of the manifests exist in the namespace `data`, and nothing else does.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import yaml

KINDS = {
    "v1": ["ConfigMap", "Service", "ServiceAccount"],
    "apps/v1": ["StatefulSet"],
    "batch/v1": ["Job"],
    "policy/v1": ["PodDisruptionBudget"],
}


def documents() -> dict[str, dict[str, Any]]:
    """The API's replies by path."""
    objects = yaml.safe_load_all(Path(sys.argv[2]).read_text())
    sets = [it for it in objects if it and it["kind"] == "StatefulSet"]
    groups = [{"name": it[:-3], "versions": [{"groupVersion": it, "version": "v1"}]} for it in KINDS if "/" in it]
    replies: dict[str, dict[str, Any]] = {
        "/version": {"major": "1", "minor": "35", "gitVersion": "v1.35.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": groups},
        "/apis/apps/v1/namespaces/data/statefulsets": {
            "apiVersion": "apps/v1",
            "kind": "StatefulSetList",
            "items": sets,
        },
    }
    for version, kinds in KINDS.items():
        resources = [{"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in kinds]
        replies[f"/apis/{version}" if "/" in version else "/api/v1"] = {"groupVersion": version, "resources": resources}
    return replies


class Handler(BaseHTTPRequestHandler):
    """Answers reads."""

    def do_GET(self) -> None:
        """Sends the document at the path."""
        document = documents().get(self.path.partition("?")[0])
        self.send_response(200 if document else 404)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(document or {}).encode())


if __name__ == "__main__":
    HTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
