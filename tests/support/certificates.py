"""Certificates made with the `openssl` commands of the documentation."""

import shutil
import subprocess
from pathlib import Path

from offbeat.real.transport.wire.tls import TLS

NEW_KEY = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]


def openssl(*arguments: object) -> None:
    subprocess.run(["openssl", *map(str, arguments)], check=True, capture_output=True)


def authority(folder: Path, name: str) -> Path:
    folder.mkdir(exist_ok=True)
    key, cert = folder / f"{name}.key", folder / f"{name}.pem"
    openssl(
        "req", "-x509", *NEW_KEY, "-days", 1, "-subj", f"/CN={name}", "-keyout", key, "-out", cert
    )
    return cert


def member(ca: Path, name: str, days: int = 1) -> TLS:
    """Return a certificate signed by `ca`, in a folder of its own as `--tls` expects."""
    (folder := ca.parent / name).mkdir()
    key, request, cert = (folder / file for file in ("key.pem", "request.csr", "cert.pem"))
    openssl("req", *NEW_KEY, "-subj", f"/CN={name}", "-keyout", key, "-out", request)
    signed_by = ["-CA", ca, "-CAkey", ca.with_suffix(".key"), "-CAcreateserial"]
    openssl("x509", "-req", "-in", request, *signed_by, "-days", days, "-out", cert)
    shutil.copy(ca, folder / "ca.pem")
    return TLS.of_folder(folder)
