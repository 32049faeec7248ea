//! FirnDB and Kvrocks in cgroups, which limit their page cache too.

use crate::Result;
use crate::bench::options::Options;
use crate::bench::session::Protocol;
use crate::bench::systems::{KVROCKS, Kind, Settings, System};
use crate::cgroup::Cgroup;
use crate::server::evict;

const MEMORY_MIB: u64 = 64;
pub(super) const CGROUP_MIB: u64 = 192;

/// The data of one server. It must outlive the server.
pub(super) struct Store<'a> {
    kind: Kind<'a>,
    pub(super) dir: tempfile::TempDir,
    pub(super) cgroup: Cgroup,
}

impl<'a> Store<'a> {
    pub(super) fn all(options: &'a Options) -> Result<Vec<Self>> {
        let kinds = options.kinds(Protocol::Resp, &[KVROCKS]);
        kinds.into_iter().map(Self::new).collect()
    }

    /// The builds of FirnDB, for programs that use the Rust client.
    pub(super) fn for_programs(options: &'a Options) -> Result<Vec<Self>> {
        let kinds = options.kinds(Protocol::Program, &[]);
        kinds.into_iter().map(Self::new).collect()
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
        system.flush()?;
        system.stop()?;
        evict(self.dir.path())?;
        self.start(clients)
    }

    /// Starts the server in its cgroup.
    pub(super) fn start(&self, clients: u64) -> Result<System> {
        let limited = Settings {
            memory_mib: MEMORY_MIB,
            dir: Some(self.dir.path()),
            cgroup: Some(&self.cgroup),
            ..Settings::synced(clients)
        };
        let system = System::start(self.kind, limited)?;
        system.settle()?;
        Ok(system)
    }
}
