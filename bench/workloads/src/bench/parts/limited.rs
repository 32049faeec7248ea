//! FirnDB and Kvrocks in cgroups, which limit their page cache too.

use crate::Result;
use crate::bench::options::Options;
use crate::bench::session::Protocol;
use crate::bench::systems::{KVROCKS, Kind, Settings, System};
use crate::cgroup::Cgroup;
use crate::server::evict;

const MEMORY_MIB: u64 = 64;
const CGROUP_MIB: u64 = 192;

/// The data of one server. It must outlive the server.
pub(super) struct Store<'a> {
    kind: Kind<'a>,
    dir: tempfile::TempDir,
    pub(super) cgroup: Cgroup,
}

impl<'a> Store<'a> {
    pub(super) fn both(options: &'a Options) -> Result<[Self; 2]> {
        Ok([
            Self::new(Kind::Firn(&options.firn, Protocol::Resp))?,
            Self::new(Kind::Rival(KVROCKS))?,
        ])
    }

    fn new(kind: Kind<'a>) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let cgroup = Cgroup::create(CGROUP_MIB << 20, dir.path())?;
        Ok(Self { kind, dir, cgroup })
    }

    /// Adds data with ample memory, which is quicker. Then starts the server in its cgroup, with an empty page cache.
    pub(super) fn load_and_start(
        &self,
        clients: u64,
        load: &dyn Fn(&System) -> Result,
    ) -> Result<System> {
        let free = Settings {
            dir: Some(self.dir.path()),
            ..Settings::buffered()
        };
        let system = System::start(self.kind, free)?;
        load(&system)?;
        system.settle()?;
        system.stop()?;
        evict(self.dir.path())?;
        let limited = Settings {
            is_synced: true,
            memory_mib: MEMORY_MIB,
            workers: clients,
            cgroup: Some(&self.cgroup),
            ..free
        };
        let system = System::start(self.kind, limited)?;
        system.settle()?;
        Ok(system)
    }
}
