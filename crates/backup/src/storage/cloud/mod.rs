//! Object stores: S3 and compatible servers, Google Cloud Storage and Azure Blob Storage.
//!
//! The `object_store` crate implements their protocols. This module supplies the HTTP connections and TLS below it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{
    Error as StoreError, Extensions, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    PutMode, PutOptions,
};
use tokio::runtime::{Builder, Runtime};

use super::{Lock, ObjectInfo, Storage, View};
use crate::error::{Error, Result, is_permitted};

mod connection_string;
mod errors;
mod http_client;
mod proxy;
mod s3_api;
mod settings;
#[cfg(test)]
mod tests;
mod tls;
mod versions;

use errors::ErrorResponse;
use http_client::{Attempts, FromArchive, ShownLock};
use s3_api::S3Api;
use settings::StoreClient;
use versions::Versions;

/// Maximum number of listed objects fetched per call into the runtime.
const LIST_BATCH_SIZE: usize = 1000;

/// How many requests for the first bytes of objects are in flight at once.
const CONCURRENT_READS: usize = 16;

/// How many whole objects are downloaded at once.
const CONCURRENT_DOWNLOADS: usize = 8;

/// Maximum attempts at a conditional write that conflicts with a concurrent write or delete.
const MAX_CONFLICTS: u32 = 10;

/// Opens a bucket or a prefix in it, such as `s3://bucket/path`, `gs://bucket/path` or `az://container/path`.
/// `variables` are environment variables. Those that the provider's own tools read supply the credentials, region and
/// endpoint. No request is sent yet.
///
/// # Errors
/// [`Error::Usage`]: the address or a variable is invalid, or credentials are missing.
pub fn open(address: &str, variables: &[(String, String)]) -> Result<Arc<dyn Storage>> {
    Ok(Arc::new(open_cloud(address, variables)?))
}

/// Like [`open`], for reading earlier versions. Lists all versions at once.
pub(super) fn open_versions(
    address: &str,
    variables: &[(String, String)],
    view: View,
) -> Result<Arc<dyn Storage>> {
    let cloud = open_cloud(address, variables)?;
    Ok(Arc::new(Versions::load(cloud, view)?))
}

fn open_cloud(address: &str, variables: &[(String, String)]) -> Result<Cloud> {
    let client = settings::open(address, variables)?;
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("firn-cloud")
        .enable_all()
        .build()
        .map_err(|error| Error::Storage(format!("cannot start a thread for {address}: {error}")))?;
    Ok(Cloud {
        client,
        lacks_bulk_delete: AtomicBool::new(false),
        lacks_conditional_put: AtomicBool::new(false),
        needs_checksum: AtomicBool::new(false),
        needs_condition: AtomicBool::new(false),
        runtime: BackgroundRuntime(Some(runtime)),
    })
}

/// A runtime that is safe to drop anywhere, even inside another runtime.
#[derive(Debug)]
struct BackgroundRuntime(Option<Runtime>);

impl BackgroundRuntime {
    fn wait<F: Future>(&self, future: F) -> Result<F::Output> {
        match &self.0 {
            Some(runtime) => Ok(runtime.block_on(future)),
            None => Err(Error::Cancelled),
        }
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// A destination in an object store.
/// Its `Debug` output omits the credentials, which that of the library would show.
#[derive(derive_more::Debug)]
#[debug("Cloud({:?})", client.context.address)]
struct Cloud {
    client: StoreClient,
    /// The server does not support bulk deletes.
    lacks_bulk_delete: AtomicBool,
    /// The server does not support conditional writes.
    lacks_conditional_put: AtomicBool,
    /// The bucket rejects objects without a checksum.
    needs_checksum: AtomicBool,
    /// The bucket rejects writes that could replace an object.
    needs_condition: AtomicBool,
    runtime: BackgroundRuntime,
}

impl Cloud {
    /// The path in the bucket of an object or folder.
    fn path(&self, name: &str) -> Result<Path> {
        let base = self.client.base.as_ref();
        let full_path = match (base, name) {
            ("", name) => name.to_owned(),
            (base, "") => base.to_owned(),
            (base, name) => format!("{base}/{name}"),
        };
        Path::parse(&full_path).map_err(|error| Error::Usage(format!("`{name}`: {error}")))
    }

    /// The reverse of [`path`](Self::path).
    fn name<'a>(&self, path: &'a Path) -> Option<&'a str> {
        match self.client.base.as_ref() {
            "" => Some(path.as_ref()),
            base => path.as_ref().strip_prefix(base)?.strip_prefix('/'),
        }
    }

    fn explain(&self, error: &StoreError) -> Error {
        self.client.context.explain(error)
    }

    /// Whether an error means only that the object does not exist.
    fn is_not_found_error(error: &StoreError) -> bool {
        match ErrorResponse::of(error) {
            Some(response) => response.is_not_found(),
            None => matches!(error, StoreError::NotFound { .. }),
        }
    }

    async fn read(&self, path: &Path) -> Result<Option<Bytes>> {
        let read = async { self.client.store.get(path).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if Self::is_not_found_error(&error) => Ok(None),
            Err(error) => Err(self.client.context.explain_at(path, &error)),
        }
    }

    async fn read_prefix(&self, name: &str, len: usize) -> Result<Vec<u8>> {
        let path = self.path(name)?;
        match self.client.store.get_range(&path, 0..len as u64).await {
            Ok(bytes) => Ok(bytes.into()),
            Err(error) if Self::is_not_found_error(&error) => Ok(Vec::new()),
            Err(error) if ignores_ranges(&error) => {
                let bytes = self.read(&path).await?.unwrap_or_default();
                Ok(bytes[..len.min(bytes.len())].into())
            }
            Err(error) => Err(self.client.context.explain_at(&path, &error)),
        }
    }

    /// Whether an object is archived, found by reading its first byte. A listing would not show the archive tiers of S3
    /// Intelligent-Tiering.
    async fn is_archived(&self, name: &str) -> Result<bool> {
        let path = self.path(name)?;
        let options = GetOptions::new().with_range(Some(0..1));
        match self.client.store.get_opts(&path, options).await {
            Ok(found) => {
                let is_temporary_copy = found.extensions.get::<FromArchive>().is_some();
                // The connection can be used again only after the body was read.
                found.bytes().await.map_err(|error| self.explain(&error))?;
                Ok(is_temporary_copy)
            }
            Err(error) if Self::is_not_found_error(&error) || ignores_ranges(&error) => Ok(false),
            Err(error)
                if ErrorResponse::of(&error).is_some_and(|response| response.is_archived()) =>
            {
                Ok(true)
            }
            Err(error) => Err(self.explain(&error)),
        }
    }

    fn s3_api(&self) -> Option<&S3Api> {
        self.client.fallbacks.as_ref()?.api.as_ref()
    }

    async fn lock(&self, name: &str) -> Result<Option<Lock>> {
        let path = self.path(name)?;
        let options = GetOptions::new().with_head(true);
        let found = match self.client.store.get_opts(&path, options).await {
            Ok(found) => found,
            Err(error) if Self::is_not_found_error(&error) => return Ok(None),
            Err(error) => return Err(self.explain(&error)),
        };
        let shown = found.extensions.get::<ShownLock>();
        Ok(Some(Lock {
            modified_ms: listed(name, &found.meta).modified_ms,
            until_ms: shown.map_or(0, |shown| shown.until_ms),
            is_strict: shown.is_some_and(|shown| shown.is_strict),
        }))
    }

    async fn extend_lock(&self, name: &str, lock: Lock) -> Result<bool> {
        let Some(api) = self.s3_api() else {
            return Ok(false);
        };
        let path = self.path(name)?;
        is_permitted(api.put_retention(&self.client.context, &path, lock).await)
    }

    /// Writes an object, with a checksum if the bucket turns out to require one.
    async fn put_object(
        &self,
        path: &Path,
        bytes: &Bytes,
        options: impl Fn() -> PutOptions,
    ) -> Result<(), StoreError> {
        let put = async |store: &dyn ObjectStore| {
            store
                .put_opts(path, bytes.clone().into(), options())
                .await
                .map(drop)
        };
        let Some(fallbacks) = &self.client.fallbacks else {
            return put(&self.client.store).await;
        };
        if !self.needs_checksum.load(Ordering::Relaxed) {
            match put(&self.client.store).await {
                Err(error)
                    if ErrorResponse::of(&error)
                        .is_some_and(|response| response.may_need_checksum()) => {}
                outcome => return outcome,
            }
        }
        put(&fallbacks.with_checksum).await?;
        self.needs_checksum.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Writes or replaces an object. If the bucket turns out to take only conditional writes, a new object is written
    /// with the condition, and a replacement fails.
    async fn write(&self, path: &Path, bytes: Bytes) -> Result<()> {
        let needs_condition = self.needs_condition.load(Ordering::Relaxed);
        if needs_condition && self.create_at(path, bytes.clone()).await? {
            return Ok(());
        }
        let Err(error) = self.put_object(path, &bytes, PutOptions::default).await else {
            return Ok(());
        };
        let may_need_condition =
            ErrorResponse::of(&error).is_some_and(|response| response.may_need_condition());
        if may_need_condition && !needs_condition && self.create_at(path, bytes).await? {
            self.needs_condition.store(true, Ordering::Relaxed);
            return Ok(());
        }
        Err(self.client.context.explain_at(path, &error))
    }

    async fn create_at(&self, path: &Path, bytes: Bytes) -> Result<bool> {
        // Check for the object first, because some servers ignore the condition of the write below and would replace
        // it.
        match self.client.store.head(path).await {
            Ok(_) => return Ok(false),
            Err(error) if Self::is_not_found_error(&error) => {}
            Err(error) => return Err(self.explain(&error)),
        }
        for conflicts in (1..).take_while(|_| !self.lacks_conditional_put.load(Ordering::Relaxed)) {
            let attempts = Attempts::default();
            let options = || {
                let mut extensions = Extensions::new();
                extensions.insert(attempts.clone());
                PutOptions {
                    mode: PutMode::Create,
                    extensions,
                    ..PutOptions::default()
                }
            };
            let Err(error) = self.put_object(path, &bytes, options).await else {
                return Ok(true);
            };
            let response = ErrorResponse::of(&error).unwrap_or_default();
            match error {
                StoreError::AlreadyExists { .. }
                    if response.code == "ConditionalRequestConflict" =>
                {
                    if conflicts == MAX_CONFLICTS {
                        return Err(self.explain(&error));
                    }
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                // An earlier attempt may have written the object and lost the response.
                StoreError::AlreadyExists { .. } if attempts.count() > 1 => {
                    return Ok(self.read(path).await? == Some(bytes));
                }
                StoreError::AlreadyExists { .. } => return Ok(false),
                StoreError::NotImplemented { .. } => break,
                _ if response.code == "NotImplemented" => {
                    self.lacks_conditional_put.store(true, Ordering::Relaxed)
                }
                error => return Err(self.explain(&error)),
            }
        }
        let written = self.put_object(path, &bytes, PutOptions::default).await;
        written.map(|()| true).map_err(|error| self.explain(&error))
    }

    async fn remove_with(&self, store: &dyn ObjectStore, paths: &[Path]) -> Result<(), StoreError> {
        let paths: Vec<_> = paths.iter().cloned().map(Ok).collect();
        let mut removed = store.delete_stream(stream::iter(paths).boxed());
        while let Some(outcome) = removed.next().await {
            match outcome {
                Err(error) if !Self::is_not_found_error(&error) => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    async fn remove_at(&self, paths: &[Path]) -> Result<(), StoreError> {
        let StoreClient {
            store, fallbacks, ..
        } = &self.client;
        let Some(fallbacks) = fallbacks else {
            return self.remove_with(store, paths).await;
        };
        if !self.lacks_bulk_delete.load(Ordering::Relaxed) {
            match self.remove_with(store, paths).await {
                Err(error)
                    if ErrorResponse::of(&error)
                        .is_some_and(|response| response.is_unsupported()) => {}
                outcome => return outcome,
            }
        }
        self.remove_with(&fallbacks.single_delete, paths).await?;
        self.lacks_bulk_delete.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Storage for Cloud {
    fn put(&self, name: &str, bytes: Vec<u8>) -> Result<()> {
        let path = self.path(name)?;
        self.runtime.wait(self.write(&path, bytes.into()))?
    }

    fn create(&self, name: &str, bytes: Vec<u8>) -> Result<bool> {
        let path = self.path(name)?;
        self.runtime.wait(self.create_at(&path, bytes.into()))?
    }

    fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        let path = self.path(name)?;
        let read = self.runtime.wait(self.read(&path))??;
        Ok(read.map(Vec::from))
    }

    fn prefixes(&self, names: &[String], len: usize) -> Result<Vec<Vec<u8>>> {
        let reads = stream::iter(names).map(|name| self.read_prefix(name, len));
        self.runtime
            .wait(reads.buffered(CONCURRENT_READS).try_collect())?
    }

    fn archived(&self, names: &[String]) -> Result<Vec<bool>> {
        if !self.client.can_archive {
            return Ok(vec![false; names.len()]);
        }
        let reads = stream::iter(names).map(|name| self.is_archived(name));
        self.runtime
            .wait(reads.buffered(CONCURRENT_READS).try_collect())?
    }

    fn locks(&self, names: &[String]) -> Result<Vec<Option<Lock>>> {
        let reads = stream::iter(names).map(|name| self.lock(name));
        self.runtime
            .wait(reads.buffered(CONCURRENT_READS).try_collect())?
    }

    fn extend_locks(&self, names: &[String], lock: Lock) -> Result<Vec<bool>> {
        let writes = stream::iter(names).map(|name| self.extend_lock(name, lock));
        self.runtime
            .wait(writes.buffered(CONCURRENT_READS).try_collect())?
    }

    fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        each: &mut dyn FnMut(ObjectInfo) -> Result<bool>,
    ) -> Result<()> {
        let (prefix, store) = (self.path(folder)?, &self.client.store);
        let objects = match after {
            None => store.list(Some(&prefix)),
            Some(after) => store.list_with_offset(Some(&prefix), &self.path(after)?),
        };
        let mut objects = objects.ready_chunks(LIST_BATCH_SIZE);
        let mut last = String::new();
        // Call `each` outside the runtime, because it may use this destination too.
        while let Some(batch) = self.runtime.wait(objects.next())? {
            for object in batch {
                let object = object.map_err(|error| self.explain(&error))?;
                let Some(name) = self
                    .name(&object.location)
                    .filter(|name| is_below(name, folder))
                else {
                    continue;
                };
                if name <= last.as_str() {
                    let address = &self.client.context.address;
                    return Err(Error::Usage(format!(
                        "{address}: the server lists objects out of order (`{name}` after `{last}`), as S3 directory \
                         buckets do: use a general purpose bucket"
                    )));
                }
                last = name.to_owned();
                // Some servers list `after` itself, or ignore it and list from the start.
                if after.is_some_and(|after| name <= after) {
                    continue;
                }
                if !each(listed(name, &object))? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let prefix = self.path(folder)?;
        let list = self.client.store.list_with_delimiter(Some(&prefix));
        let found = self
            .runtime
            .wait(list)?
            .map_err(|error| self.explain(&error))?;
        let names = found
            .common_prefixes
            .iter()
            .filter_map(|path| self.name(path));
        let mut names: Vec<_> = names.map(str::to_owned).collect();
        names.sort_unstable();
        Ok(names)
    }

    fn remove(&self, names: &[String]) -> Result<()> {
        let paths: Result<Vec<_>> = names.iter().map(|name| self.path(name)).collect();
        let removed = self.runtime.wait(self.remove_at(&paths?))?;
        removed.map_err(|error| self.client.context.explain_delete(&error))
    }

    fn concurrency(&self) -> usize {
        CONCURRENT_DOWNLOADS
    }
}

/// Whether a server or a proxy sent a whole object instead of a range. The library has no error kind for that.
fn ignores_ranges(error: &StoreError) -> bool {
    error.to_string().contains("non-partial response")
}

/// Whether `name` is inside `folder`. Cloud consoles create a placeholder object with the folder's own name.
fn is_below(name: &str, folder: &str) -> bool {
    match folder {
        "" => true,
        folder => name
            .strip_prefix(folder)
            .is_some_and(|rest| rest.starts_with('/')),
    }
}

fn listed(name: &str, object: &ObjectMeta) -> ObjectInfo {
    ObjectInfo {
        name: name.to_owned(),
        len: object.size,
        modified_ms: object.last_modified.timestamp_millis().unsigned_abs(),
    }
}
