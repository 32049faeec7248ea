//! A read-only view of the earlier versions in a versioned S3 bucket, for backups that were deleted or overwritten.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::GetOptions;

use super::s3_api::VersionPage;
use super::{CONCURRENT_READS, Cloud, is_below};
use crate::error::{Error, Result};
use crate::storage::{ObjectInfo, Storage, View};

/// The version of an object that the view shows.
struct Chosen {
    id: String,
    len: u64,
    modified_ms: u64,
}

/// The objects of a bucket, each in one version.
#[derive(derive_more::Debug)]
#[debug("{cloud:?}")]
pub(super) struct Versions {
    cloud: Cloud,
    objects: BTreeMap<String, Chosen>,
}

impl Versions {
    /// Lists all versions, and chooses those of `view`.
    pub(super) fn load(cloud: Cloud, view: View) -> Result<Self> {
        let context = &cloud.client.context;
        let Some(api) = cloud.s3_api() else {
            return Err(Error::Usage(format!(
                "{}: earlier versions can be read only from S3, with credentials: bring them back with the \
                 provider's tools",
                context.address
            )));
        };
        let prefix = match cloud.client.base.as_ref() {
            "" => String::new(),
            base => format!("{base}/"),
        };
        let at_ms = match view {
            View::At(at_ms) => at_ms,
            View::Undeleted => u64::MAX,
        };
        let mut objects: BTreeMap<String, Chosen> = BTreeMap::new();
        let mut deleted_ms: BTreeMap<String, u64> = BTreeMap::new();
        let mut page = VersionPage::default();
        loop {
            page = cloud
                .runtime
                .wait(api.list_versions(context, &prefix, &page))??;
            for version in &page.versions {
                let modified_ms = version.modified_ms()?;
                if let Some(name) = version.key.strip_prefix(&prefix)
                    && modified_ms <= at_ms
                {
                    objects.entry(name.to_owned()).or_insert_with(|| Chosen {
                        id: version.version_id.clone(),
                        len: version.size,
                        modified_ms,
                    });
                }
            }
            for marker in &page.delete_markers {
                let modified_ms = marker.modified_ms()?;
                if let Some(name) = marker.key.strip_prefix(&prefix)
                    && view != View::Undeleted
                    && modified_ms <= at_ms
                {
                    deleted_ms.entry(name.to_owned()).or_insert(modified_ms);
                }
            }
            if !page.is_truncated {
                break;
            }
        }
        objects.retain(|name, chosen| {
            let deleted_ms = deleted_ms.get(name);
            deleted_ms.is_none_or(|deleted_ms| *deleted_ms <= chosen.modified_ms)
        });
        Ok(Self { cloud, objects })
    }

    /// Reads an object, or its first `len` bytes.
    async fn read(&self, name: &str, len: Option<usize>) -> Result<Option<Vec<u8>>> {
        let Some(chosen) = self.objects.get(name) else {
            return Ok(None);
        };
        let path = self.cloud.path(name)?;
        let options = GetOptions::new()
            .with_version(Some(&chosen.id))
            .with_range(len.map(|len| 0..len as u64));
        let store = &self.cloud.client.store;
        let read = async { store.get_opts(&path, options).await?.bytes().await };
        match read.await {
            Ok(bytes) => Ok(Some(bytes.into())),
            // A lifecycle rule may have removed the version since the listing.
            Err(error) if Cloud::is_not_found_error(&error) => Ok(None),
            Err(error) => Err(self.cloud.client.context.explain_at(&path, &error)),
        }
    }

    fn below<'a>(
        &'a self,
        folder: &'a str,
        after: Option<&'a str>,
    ) -> impl Iterator<Item = (&'a String, &'a Chosen)> {
        let start = match after {
            Some(after) if after >= folder => Bound::Excluded(after),
            _ => Bound::Included(folder),
        };
        let rest = self.objects.range::<str, _>((start, Bound::Unbounded));
        rest.take_while(move |(name, _)| name.starts_with(folder))
            .filter(move |(name, _)| is_below(name, folder))
    }

    fn read_only<T>(&self) -> Result<T> {
        let address = &self.cloud.client.context.address;
        let detail = format!("{address}: earlier versions can only be read");
        Err(Error::Usage(detail))
    }
}

impl Storage for Versions {
    fn put(&self, _name: &str, _bytes: Vec<u8>) -> Result<()> {
        self.read_only()
    }

    fn create(&self, _name: &str, _bytes: Vec<u8>) -> Result<bool> {
        self.read_only()
    }

    fn get(&self, name: &str) -> Result<Option<Vec<u8>>> {
        self.cloud.runtime.wait(self.read(name, None))?
    }

    fn prefixes(&self, names: &[String], len: usize) -> Result<Vec<Vec<u8>>> {
        let reads = stream::iter(names).map(|name| self.read(name, Some(len)));
        let reads = reads.buffered(CONCURRENT_READS);
        let all = reads.map_ok(Option::unwrap_or_default).try_collect();
        self.cloud.runtime.wait(all)?
    }

    fn list(
        &self,
        folder: &str,
        after: Option<&str>,
        each: &mut dyn FnMut(ObjectInfo) -> Result<bool>,
    ) -> Result<()> {
        for (name, chosen) in self.below(folder, after) {
            let object = ObjectInfo {
                name: name.clone(),
                len: chosen.len,
                modified_ms: chosen.modified_ms,
            };
            if !each(object)? {
                break;
            }
        }
        Ok(())
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>> {
        let start = if folder.is_empty() {
            0
        } else {
            folder.len() + 1
        };
        let mut folders = BTreeSet::new();
        for (name, _) in self.below(folder, None) {
            folders.extend(name[start..].find('/').map(|len| &name[..start + len]));
        }
        Ok(folders.into_iter().map(str::to_owned).collect())
    }

    fn remove(&self, _names: &[String]) -> Result<()> {
        self.read_only()
    }

    fn concurrency(&self) -> usize {
        self.cloud.concurrency()
    }
}
