"""List and read the objects of a model in S3 with boto3, which finds the credentials and the region.

Use this only in a fork: boto3 starts threads, and ranks should not inherit its credentials.
"""

import hashlib
import io
import logging
import os
import re
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from elastic_daemon.checkpoint.identity import METADATA_FILES, WEIGHT_FILES, matches_any
from elastic_daemon.errors import ConfigError, ElasticError, StartError
from elastic_daemon.settings.environment import FALSE_VALUES
from elastic_daemon.settings.model_location import S3_SCHEME, mask_url_credentials

MODEL_FILES: Final = (WEIGHT_FILES, *METADATA_FILES, "*.json", "*.jinja", "*.py")
MODEL_DIRECTORIES: Final = ("", "additional_chat_templates/")

DEFAULT_CONCURRENCY: Final = 16
DOWNLOAD_REQUEST_ATTEMPTS: Final = 8
"""For each part of 8 MiB. boto3 waits for a random time below 1, 2, 4, ... seconds between them."""
SAMPLE_BYTES: Final = 256 << 10
SAMPLE_SEPARATOR: Final = "#"
CHANGED_MESSAGE: Final = "its objects changed during the download; start again when the upload is complete"
CREDENTIALS_HINT: Final = "check the credentials, and that they allow s3:ListBucket and s3:GetObject"
PERMANENT_ERRORS: Final = ("AccessDenied", "AllAccessDisabled", "InvalidAccessKeyId", "SignatureDoesNotMatch")
"""Other refusals may pass without the operator, as when a clock is skewed after a boot, or a token has expired."""


class S3Object(NamedTuple):
    """Some stores give all versions of an object the same ETag, or none. Then `modified` ends with a sample's hash."""

    etag: str
    size: int
    modified: str


class S3Prefix:
    """The objects below an `s3://` URL. Call the constructor and all methods inside `translate_errors`."""

    def __init__(self, url: str, concurrency: int = DEFAULT_CONCURRENCY, *, is_patient: bool = False) -> None:
        import boto3
        from boto3.s3.transfer import TransferConfig
        from botocore import UNSIGNED
        from botocore.config import Config

        logging.disable()  # At debug level, botocore logs signed requests and the responses that hold credentials.
        self._bucket, _, path = url.removeprefix(S3_SCHEME).rstrip("/").partition("/")
        self._prefix = path and f"{path}/"
        self._concurrency = concurrency
        self._transfer = TransferConfig(max_concurrency=concurrency, preferred_transfer_client="classic")
        retries: dict[str, Any] = {"mode": "standard"}
        if is_patient and "AWS_MAX_ATTEMPTS" not in os.environ:
            # Parallel requests would spend the retry quota of the standard mode within seconds.
            retries = {"mode": "legacy", "total_max_attempts": DOWNLOAD_REQUEST_ATTEMPTS}
        options: dict[str, Any] = {"max_pool_connections": concurrency, "retries": retries}
        if (virtual := _read_switch("RUNAI_STREAMER_S3_USE_VIRTUAL_ADDRESSING")) is not None:
            options["s3"] = {"addressing_style": "virtual" if virtual else "path"}
        if _read_switch("RUNAI_STREAMER_S3_UNSIGNED"):
            options["signature_version"] = UNSIGNED
        endpoint = os.environ.get("RUNAI_STREAMER_S3_ENDPOINT") or None
        self._client = boto3.Session().client("s3", endpoint_url=endpoint, config=Config(**options))
        self._etags: dict[str, str] = {}
        self._client.meta.events.register("before-parameter-build.s3.GetObject", self._require_etag)

    def list_files(self) -> dict[str, S3Object]:
        """Return the model's files by relative path. No path has `..` in it, whatever the keys are."""
        files = {}
        for directory in MODEL_DIRECTORIES:
            prefix, paginator = self._prefix + directory, self._client.get_paginator("list_objects_v2")
            for page in paginator.paginate(Bucket=self._bucket, Prefix=prefix, Delimiter="/"):
                for entry in page.get("Contents", ()):
                    name = entry["Key"].removeprefix(prefix)
                    if "/" not in name and not name.startswith(".") and matches_any(name, MODEL_FILES):
                        files[directory + name] = S3Object(
                            entry.get("ETag", ""), entry["Size"], str(entry.get("LastModified"))
                        )
        return files

    def list_versions(self) -> dict[str, S3Object]:
        """Like `list_files`, but sample the objects whose ETag says nothing. A date has whole seconds, or is absent."""
        files = self.list_files()
        sizes = {one.etag: {other.size for other in files.values() if other.etag == one.etag} for one in files.values()}

        def add_sample(name: str) -> S3Object:
            listed, digest = files[name], hashlib.sha256()
            if (listed.etag.strip('"') and len(sizes[listed.etag]) == 1) or not (listed.size and is_versioned(name)):
                return listed
            last = max(listed.size - SAMPLE_BYTES, 0)
            for start in sorted({0, last // 2, last}):
                span = f"bytes={start}-{min(start + SAMPLE_BYTES, listed.size) - 1}"
                response = self._client.get_object(Bucket=self._bucket, Key=self._prefix + name, Range=span)
                digest.update(response["Body"].read())
            return listed._replace(modified=f"{listed.modified}{SAMPLE_SEPARATOR}{digest.hexdigest()[:16]}")

        with ThreadPoolExecutor(self._concurrency) as threads:
            return dict(zip(files, threads.map(add_sample, files), strict=True))

    def download(self, name: str, listed: S3Object, file: BinaryIO) -> None:
        """Write the listed version of an object to `file`, or fail."""
        self._etags[self._prefix + name] = listed.etag
        self._client.download_fileobj(self._bucket, self._prefix + name, file, Config=self._transfer)
        if file.seek(0, os.SEEK_END) != listed.size:
            raise StartError(CHANGED_MESSAGE)

    def is_damaged(self, name: str, objects: Mapping[str, S3Object], path: Path) -> bool:
        """Compare a download with its ETag, if that is an MD5. The smallest object shows whether this store's are."""
        hashed = {key: listed for key, listed in objects.items() if re.fullmatch(r'"?[0-9a-f]{32}"?', listed.etag)}
        with path.open("rb") as file:
            if name not in hashed or _md5(file) in hashed[name].etag:
                return False
        smallest = min(hashed, key=lambda key: hashed[key].size)
        head = self._client.head_object(Bucket=self._bucket, Key=self._prefix + name)
        sample = self._client.get_object(Bucket=self._bucket, Key=self._prefix + smallest)["Body"].read()
        return "kms" not in head.get("ServerSideEncryption", "") and _md5(io.BytesIO(sample)) in hashed[smallest].etag

    def _require_etag(self, params: dict[str, Any], **_: Any) -> None:
        """boto3 would take whichever version is current when it starts on an object."""
        if etag := self._etags.get(params["Key"], "").strip('"'):
            params["IfMatch"] = f'"{etag}"'


def is_versioned(name: str) -> bool:
    """Other JSON files are often results, and are written while the model is served."""
    return not name.endswith(".json") or matches_any(name, METADATA_FILES)


def _md5(file: io.BufferedReader | io.BytesIO) -> str:
    return hashlib.file_digest(file, partial(hashlib.md5, usedforsecurity=False)).hexdigest()


def _read_switch(name: str) -> bool | None:
    value = os.environ.get(name, "").strip().lower()
    return value not in FALSE_VALUES if value else None


@contextmanager
def translate_errors() -> Iterator[None]:
    """Raise an ElasticError that has no credential in it. Some of boto3's messages quote a header or a response."""
    from botocore import exceptions as boto
    from s3transfer.exceptions import RetriesExceededError, S3DownloadFailedError

    try:
        yield
    except ElasticError:
        raise
    except boto.ClientError as error:
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        code = error.response.get("Error", {}).get("Code", "")
        reason = f"{error.operation_name} returned status {status} ({code})"
        if status >= 500 or status == 429:
            raise StartError(reason) from None
        if status == 412 or (status == 404 and error.operation_name.endswith("Object")):
            raise StartError(CHANGED_MESSAGE) from None
        if status in (301, 404):
            raise ConfigError(f"{reason}; check the bucket's name, the endpoint and the region") from None
        raise (ConfigError if code in PERMANENT_ERRORS else StartError)(f"{reason}; {CREDENTIALS_HINT}") from None
    except S3DownloadFailedError:  # boto3's name for status 412
        raise StartError(CHANGED_MESSAGE) from None
    except (boto.ConnectionError, boto.ConnectionClosedError, boto.ReadTimeoutError, RetriesExceededError) as error:
        raise StartError(mask_url_credentials(str(error).partition("?")[0].replace('"', ""))) from None
    except boto.CredentialRetrievalError as error:
        raise StartError(f"the provider {error.kwargs['provider']} returned no credentials") from None
    except boto.NoCredentialsError:  # Not a ConfigError, because an instance's metadata service may be late.
        hint = "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE, or attach a role"
        raise StartError(f"no credentials were found; {hint}") from None
    except (boto.ProfileNotFound, boto.PartialCredentialsError, boto.ConfigParseError) as error:
        raise ConfigError(str(error)) from None
    except OSError as error:
        raise StartError(str(error)) from None
    except Exception as error:
        hint = "check the bucket's name, and the AWS_* and RUNAI_STREAMER_* variables, also for line breaks"
        raise ConfigError(f"boto3 raised {type(error).__name__}; {hint}") from None
