"""A real S3 server."""

import json
import subprocess
from pathlib import Path

from .ports import HOST
from .process import Process
from .waiting import wait_until

ENDPOINT = f"http://{HOST}:8333"
ACCESS_KEY = "access"
SECRET_KEY = "secret"
START_TIMEOUT_SECONDS = 120


class S3Server(Process):
    """SeaweedFS with the bucket `backups` in `directory`. `client_variables` is the environment of its clients.

    It listens on several fixed ports, so run it in a network namespace.
    """

    def __init__(self, weed: str | Path, directory: Path) -> None:
        identity = {"name": "test", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}], "actions": ["Admin"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        (directory / "s3").mkdir()

        options = [f"-ip={HOST}", "-master.telemetry=false", "-master.volumeSizeLimitMB=256", "-volume.max=50", "-s3"]
        super().__init__([weed, "server", f"-dir={directory}/s3", f"-s3.config={directory}/s3.json", *options])

        self.client_variables = {
            "AWS_ENDPOINT_URL": ENDPOINT,
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_EC2_METADATA_DISABLED": "true",
        }

        try:
            wait_until(lambda: self.put("backups"), "the bucket", START_TIMEOUT_SECONDS)
        except BaseException:
            self.close()
            raise

    def put(self, path: str, file: Path | None = None) -> bool:
        """Creates a bucket, or uploads `file` as an object. Returns whether that has succeeded."""
        command = ["curl", "--fail", "--silent", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{ACCESS_KEY}:{SECRET_KEY}"]
        command += ["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        command += ["--upload-file", str(file)] if file else ["-XPUT"]

        return subprocess.run([*command, f"{ENDPOINT}/{path}"], check=False).returncode == 0
