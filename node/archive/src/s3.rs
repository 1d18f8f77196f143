//! Snapshots in an S3 bucket. The `object_store` crate signs and retries the requests, and splits large uploads.

use crate::profile::{self, Profile};
use crate::{Destination, Source, Upload};
use dcache_protocol::snapshot::S3_SCHEME;
use futures_util::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::buffered::BufWriter;
use object_store::path::Path as ObjectPath;
use object_store::{ClientConfigKey, ObjectStore, ObjectStoreExt, RetryConfig};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;

const READ_BYTES: u64 = 8 << 20;

/// The limits of S3 on the parts of an upload.
const PART_BYTES_MIN: u64 = 5 << 20;
const PARTS_MAX: u64 = 10_000;

const CONCURRENT_PARTS: usize = 2;

/// The time for which a request is retried. It is shorter than that for which a node keeps frozen keys that nobody reads.
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);

/// The runtime of all requests. Its thread keeps uploading while the callers prepare the next part.
static RUNTIME: LazyLock<io::Result<Handle>> = LazyLock::new(|| {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();

    std::thread::Builder::new().name("s3".into()).spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    Ok(handle)
});

/// A client of one bucket.
#[derive(Debug)]
pub(crate) struct Bucket {
    name: String,
    store: Arc<AmazonS3>,
    /// A client that reports an error at once.
    impatient: AmazonS3,
    runtime: Handle,
}

struct Multipart {
    /// `None` once the upload is being completed.
    writer: Option<BufWriter>,
    runtime: Handle,
}

impl Bucket {
    /// Creates a client for the bucket of `path`. Sends no request.
    pub fn open(path: &Path) -> io::Result<Bucket> {
        let (name, _) = split(path)?;
        let runtime = RUNTIME.as_ref().map_err(|error| io::Error::other(error.to_string()))?.clone();

        let builder = configured(AmazonS3Builder::from_env(), &profile::selected()?)?.with_bucket_name(name);
        let build = |max_retries| {
            let retry = RetryConfig { max_retries, retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
            builder.clone().with_retry(retry).build().map_err(io_error)
        };

        Ok(Bucket { name: name.into(), store: Arc::new(build(10)?), impatient: build(1)?, runtime })
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(io_error)
    }
}

impl Source for Bucket {
    fn size(&self, path: &Path) -> io::Result<u64> {
        Ok(self.wait(self.store.head(&object(path)?))?.size)
    }

    fn read_at(&self, path: &Path, offset: u64) -> io::Result<Vec<u8>> {
        Ok(self.wait(self.store.get_range(&object(path)?, offset..offset + READ_BYTES))?.into())
    }
}

impl Destination for Bucket {
    fn subdirectories(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let listed = self.wait(self.store.list_with_delimiter(Some(&object(dir)?)))?;
        Ok(listed.common_prefixes.iter().map(|prefix| format!("{S3_SCHEME}{}/{prefix}", self.name).into()).collect())
    }

    fn probe(&self, dir: &Path, name: &str) -> io::Result<()> {
        let probe = object(&dir.join(format!(".dcache-{name}")))?;
        let written = self.wait(self.impatient.put(&probe, Vec::new().into()));
        written.map_err(|error| io::Error::new(error.kind(), format!("cannot write to {}: {error}", dir.display())))?;

        // Credentials that may only add objects can still take snapshots.
        let _ = self.wait(self.impatient.delete(&probe));
        Ok(())
    }

    fn create(&self, _root: &Path, path: &Path, bytes: u64) -> io::Result<Box<dyn Upload>> {
        // Values that are compressed in memory take several times as much in the file.
        let part_bytes = PART_BYTES_MIN.max(8 * bytes / PARTS_MAX) as usize;
        let writer = BufWriter::with_capacity(self.store.clone(), object(path)?, part_bytes);

        Ok(Box::new(Multipart {
            writer: Some(writer.with_max_concurrency(CONCURRENT_PARTS)),
            runtime: self.runtime.clone(),
        }))
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        dcache_base::disk::unless_missing(self.wait(self.store.delete(&object(path)?))).map(drop)
    }

    fn remove_dir(&self, dir: &Path) -> io::Result<()> {
        let objects = self.store.list(Some(&object(dir)?)).map_ok(|object| object.location).boxed();
        self.wait(self.store.delete_stream(objects).try_for_each(async |_| Ok(())))
    }
}

impl Write for Multipart {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let writer = self.writer.as_mut().expect("the upload is not complete");
        self.runtime.block_on(writer.put(bytes.to_vec().into())).map_err(io_error)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Multipart {
    fn finish(mut self: Box<Self>) -> io::Result<()> {
        let mut writer = self.writer.take().expect("an upload is completed once");
        self.runtime.block_on(writer.shutdown())
    }
}

impl Drop for Multipart {
    fn drop(&mut self) {
        // Parts that remain are charged for, until a lifecycle rule of the bucket removes them.
        if let Some(mut writer) = self.writer.take() {
            let _ = self.runtime.block_on(writer.abort());
        }
    }
}

/// Adds the settings of `profile` that the environment has not set.
fn configured(mut builder: AmazonS3Builder, profile: &Profile) -> io::Result<AmazonS3Builder> {
    const CREDENTIALS: [Setting; 4] = [
        Setting::AccessKeyId,
        Setting::WebIdentityTokenFile,
        Setting::ContainerCredentialsRelativeUri,
        Setting::ContainerCredentialsFullUri,
    ];
    let has_any = |builder: &AmazonS3Builder, settings: &[Setting]| {
        settings.iter().any(|setting| builder.get_config_value(setting).is_some())
    };

    let groups: [(&[Setting], &[&str]); 3] = [
        (&CREDENTIALS, &["aws_access_key_id", "aws_secret_access_key", "aws_session_token"]),
        (&[Setting::Region], &["region"]),
        (&[Setting::Endpoint], &["endpoint_url"]),
    ];
    for (settings, names) in groups {
        if !has_any(&builder, settings) {
            for (name, value) in names.iter().filter_map(|name| profile.get_key_value(*name)) {
                builder = builder.with_config(name.parse().map_err(io_error)?, value);
            }
        }
    }

    // The client would otherwise fall back to the instance's role, which is another identity than the profile's.
    let needs_tool =
        ["role_arn", "sso_session", "sso_start_url", "credential_process"].map(|it| profile.contains_key(it));
    let has_no_instance = std::env::var("AWS_EC2_METADATA_DISABLED").is_ok_and(|it| it.eq_ignore_ascii_case("true"));
    if !has_any(&builder, &CREDENTIALS) && (has_no_instance || needs_tool.contains(&true)) {
        return Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            "no AWS credentials were found; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use a profile that has them",
        ));
    }

    let endpoint = [Setting::S3Endpoint, Setting::Endpoint].iter().find_map(|it| builder.get_config_value(it));
    if endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")) {
        builder = builder.with_config(Setting::Client(ClientConfigKey::AllowHttp), "true");
    }
    Ok(builder)
}

/// Splits a path into its bucket and the rest.
fn split(path: &Path) -> io::Result<(&str, &str)> {
    let rest = path.to_str().and_then(|path| path.strip_prefix(S3_SCHEME)).unwrap_or_default();
    let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));

    let is_valid = !bucket.is_empty() && bucket.bytes().all(|it| it.is_ascii_alphanumeric() || b"-._".contains(&it));
    if !is_valid {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{} names no valid bucket", path.display())));
    }
    Ok((bucket, key))
}

fn object(path: &Path) -> io::Result<ObjectPath> {
    ObjectPath::parse(split(path)?.1).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))
}

/// Converts an error, and adds its root cause, such as a refused connection.
fn io_error(error: object_store::Error) -> io::Error {
    let kind = match error {
        object_store::Error::NotFound { .. } => io::ErrorKind::NotFound,
        object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. } => {
            io::ErrorKind::PermissionDenied
        }
        _ => io::ErrorKind::Other,
    };

    let text = error.to_string();
    let causes = std::iter::successors(std::error::Error::source(&error), |cause| cause.source());
    let text = match causes.last().map(ToString::to_string).filter(|cause| !text.contains(cause)) {
        Some(cause) => format!("{text}: {cause}"),
        None => text,
    };
    io::Error::new(kind, text.replace(char::is_control, " "))
}
