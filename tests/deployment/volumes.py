"""Provides the volumes of pods as directories, in place of a kubelet and a storage provisioner."""

import base64
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from control_plane import ControlPlane


class Unavailable(Exception):
    """A pod needs an object that does not exist yet."""


def provision(api: ControlPlane) -> None:
    """Creates a persistent volume for each claim, forever."""
    for kind, claim in api.watch("/api/v1/persistentvolumeclaims"):
        if kind == "ADDED":
            metadata, wanted = claim["metadata"], claim["spec"]
            spec = {
                "accessModes": wanted["accessModes"],
                "capacity": wanted["resources"]["requests"],
                "claimRef": {key: metadata[key] for key in ("namespace", "name", "uid")},
                "hostPath": {"path": "/unused"},
            }
            api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": metadata["uid"]}, "spec": spec})


class Volumes:
    """The volumes of one pod. The directory of a claim outlives the pod."""

    def __init__(self, api: ControlPlane, directory: Path, pod: Any) -> None:
        self._api, self._pod = api, pod
        self._claims = directory / "claims"
        self._own = directory / "pods" / pod["metadata"]["uid"]
        self._prefix = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        self._group = pod["spec"]["securityContext"].get("fsGroup", 0)
        self.paths: dict[str, Path] = {}

    def read(self, path: str) -> Any:
        """Returns an object of the pod's namespace. Raises `Unavailable` if there is none."""
        found = self._api.call("GET", f"{self._prefix}/{path}")
        if found is None:
            raise Unavailable(path)
        return found

    def sync(self) -> None:
        """Creates the missing volumes, and updates the files of Secrets."""
        for volume in self._pod["spec"]["volumes"]:
            name = volume["name"]
            path = self._own / name
            if "secret" in volume:
                self._write(path, self._secret_files(volume["secret"]), volume["secret"]["defaultMode"])
            elif name in self.paths:
                continue
            elif "projected" in volume:
                self._write(path, self._account_files(), volume["projected"]["defaultMode"])
            elif "emptyDir" in volume:
                self._create(path, 0o2777)
            else:
                claim = self.read(f"persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
                path = self._claims / claim["spec"]["volumeName"]
                self._create(path, 0o2770)
            self.paths[name] = path

    def remove(self) -> None:
        """Deletes the volumes that belong to the pod."""
        shutil.rmtree(self._own, ignore_errors=True)

    def _secret_files(self, source: Any) -> dict[str, bytes]:
        data = self.read(f"secrets/{source['secretName']}")["data"]
        keys = {item["path"]: item["key"] for item in source.get("items", [])} or {key: key for key in data}
        if missing := set(keys.values()) - set(data):
            raise Unavailable(f"the keys {missing} of {source['secretName']}")
        return {path: base64.b64decode(data[key]) for path, key in keys.items()}

    def _account_files(self) -> dict[str, bytes]:
        account = self._pod["spec"]["serviceAccountName"]
        authority = self.read("configmaps/kube-root-ca.crt")["data"]["ca.crt"]
        request = self._api.call("POST", f"{self._prefix}/serviceaccounts/{account}/token", {"spec": {}})
        if request is None:
            raise Unavailable(account)
        return {"token": request["status"]["token"].encode(), "ca.crt": authority.encode()}

    def _create(self, path: Path, mode: int) -> None:
        if not path.exists():
            path.mkdir(parents=True, exist_ok=True)
            os.chown(path, 0, self._group)
            path.chmod(mode)

    def _write(self, path: Path, files: Mapping[str, bytes], mode: int) -> None:
        self._create(path, 0o2755)
        for name, content in files.items():
            if not (path / name).exists() or (path / name).read_bytes() != content:
                new = path / ".new"
                new.write_bytes(content)
                new.chmod(mode)
                new.rename(path / name)
        for file in path.iterdir():
            if file.name not in files:
                file.unlink()
