"""Builds small container images from the host's programs."""

import functools
import gzip
import hashlib
import io
import json
import pathlib
import platform
import re
import shutil
import subprocess
import tarfile
from collections.abc import Mapping, Sequence

NATIVE_ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()]
FOREIGN_ARCHITECTURE = "s390x"
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"
INDEX_TYPE = "application/vnd.oci.image.index.v1+json"
CONFIG_TYPE = "application/vnd.oci.image.config.v1+json"
LAYER_TYPE = "application/vnd.oci.image.layer.v1.tar+gzip"


class OciLayout:
    """A directory with one image, which has a manifest for each added architecture."""

    def __init__(self, directory: pathlib.Path):
        """Create the directory."""
        self.directory = directory
        self._manifests: list[dict] = []
        (directory / "blobs/sha256").mkdir(parents=True)
        (directory / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')

    def add(
        self,
        layers: Sequence[bytes],
        *,
        architecture: str = NATIVE_ARCHITECTURE,
        variables: Sequence[str] = (),
    ) -> "OciLayout":
        """Add an architecture with these uncompressed layers, and return the layout."""
        system = {"os": "linux", "architecture": architecture}
        config = system | {
            "config": {"Env": list(variables), "Entrypoint": ["/bin/false"]},
            "rootfs": {"type": "layers", "diff_ids": [_digest(it) for it in layers]},
        }
        manifest = {
            "schemaVersion": 2,
            "mediaType": MANIFEST_TYPE,
            "config": self._add_blob(CONFIG_TYPE, json.dumps(config).encode()),
            "layers": [self._add_blob(LAYER_TYPE, _compress(it)) for it in layers],
        }
        descriptor = self._add_blob(MANIFEST_TYPE, json.dumps(manifest).encode())
        self._manifests.append(descriptor | {"platform": system})
        top = self._add_blob(INDEX_TYPE, _index(self._manifests))
        (self.directory / "index.json").write_bytes(_index([top]))
        return self

    def blob_path(self, layer: bytes) -> pathlib.Path:
        """Return the file that holds a layer."""
        return self._path(_compress(layer))

    def _add_blob(self, media_type: str, content: bytes) -> dict:
        self._path(content).write_bytes(content)
        size = len(content)
        return {"mediaType": media_type, "digest": _digest(content), "size": size}

    def _path(self, content: bytes) -> pathlib.Path:
        return self.directory / "blobs" / _digest(content).replace(":", "/")


def layer(files: Mapping[str, str | bytes | pathlib.PurePath]) -> bytes:
    """Return a tar archive with executable files, and a symbolic link for each path."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, value in files.items():
            entry = tarfile.TarInfo(name)
            entry.mode = 0o755
            if isinstance(value, pathlib.PurePath):
                entry.type, entry.linkname = tarfile.SYMTYPE, str(value)
                archive.addfile(entry)
            else:
                content = value.encode() if isinstance(value, str) else value
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


@functools.cache
def program_layer(*programs: str) -> bytes:
    """Return a layer with the host's programs in `/bin`, and their libraries."""
    files = {}
    for name in programs:
        program = shutil.which(name, path="/usr/bin:/bin")
        files[f"bin/{name}"] = pathlib.Path(program).read_bytes()
        listing = subprocess.check_output(["ldd", program], text=True)
        for library in re.findall(r"(/\S+) \(0x", listing):
            files[library.lstrip("/")] = pathlib.Path(library).read_bytes()
    return layer(files)


@functools.cache
def _compress(content: bytes) -> bytes:
    return gzip.compress(content, compresslevel=1, mtime=0)


def _digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _index(manifests: Sequence[dict]) -> bytes:
    index = {"schemaVersion": 2, "mediaType": INDEX_TYPE, "manifests": manifests}
    return json.dumps(index).encode()
