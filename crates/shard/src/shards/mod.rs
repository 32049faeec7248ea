//! [`Shards`] creates the components, and runs their background tasks.

pub(crate) mod tasks;

use std::sync::Arc;

use firn_kv::Kv;
use firn_kv::indexes::Indexes;
use firn_store::Store;

use crate::admin::Admin;
use crate::admin::health::HealthCall;
use crate::admin::inventory::CheckCall;
use crate::admin::status::{OwnsCall, StatusCall};
use crate::agreement::Agreement;
use crate::agreement::clock::ClockCall;
use crate::agreement::format::{BuildCall, FormatCall};
use crate::agreement::leap::LeapCall;
use crate::agreement::position::{NodesCall, OriginalCall, SeenCall};
use crate::agreement::settings::SettingsCall;
use crate::balancer::Balancer;
use crate::balancer::run::BalancerCall;
use crate::balancer::survey::SurveyCall;
use crate::catalog::Catalog;
use crate::catalog::change::ChangeCall;
use crate::catalog::copy::{CopyCall, FetchCall};
use crate::catalog::jobs::JobsCall;
use crate::catalog::members::{MemberCall, RetireCall};
use crate::catalog::publish::VersionCall;
use crate::catalog::scripts::ReceiptsCall;
use crate::commit::Committer;
use crate::commit::once::{SettleCall, WithId};
use crate::commit::owner::{ChunkCall, EntriesCall, LeaveCall, SubkeysCall, ValidateCall};
use crate::commit::ranges::{BeginScanCall, CheckRangesCall};
use crate::commit::step::StepCall;
use crate::commit::write::WriteCall;
use crate::members::Members;
use crate::mover::Mover;
use crate::mover::receive::{PieceCall, ProbeCall};
use crate::mover::recover::OutgoingCall;
use crate::mover::schedule::OwnedCall;
use crate::mover::send::SendCall;
use crate::repair::Repairer;
use crate::repair::call::RepairCall;
use crate::routing::Router;
use crate::routing::owners::RangesCall;
use crate::rpc::Rpc;
use crate::rpc::outage::LeaderCall;
use crate::scan::Scanner;
use crate::scan::get::GetCall;
use crate::scan::kept::{ExpireCall, KeepCall, ReadKeptCall};
use crate::scan::keys::KeysCall;
use crate::scan::mark::{ConfirmCall, MarkCall, RenewCall};
use crate::scan::quick::{PrefetchCall, QuickReadCall};
use crate::scan::read::{ReadAloneCall, ReadCall};
use crate::stats::Stats;
use crate::watch::Watcher;
use crate::watch::changes::ChangesCall;
use crate::watch::start::HeadCall;
use crate::watch::timed::TimedChangesCall;

/// The components of a node of a sharded store. Each holds only components that precede it here.
#[derive(Debug)]
pub struct Shards {
    /// This node's own data.
    pub store: Arc<Store>,
    /// Its typed values.
    pub kv: Arc<Kv>,
    stats: Arc<Stats>,
    /// The shards of the store as this node knows them, and whether this node's shard is a member.
    pub members: Arc<Members>,
    /// Sends calls to shards, and passes received calls to the components that serve them.
    pub rpc: Arc<Rpc>,
    /// Knows which shard probably owns a key.
    pub router: Arc<Router>,
    /// Compares this shard's position, settings and clocks with those of the others.
    pub agreement: Arc<Agreement>,
    /// Writes to any shards atomically, and serves the transactions that use this shard's keys.
    pub committer: Arc<Committer>,
    /// Reads keys and ranges from the shards that own them.
    pub scanner: Arc<Scanner>,
    /// Reads and changes the catalog, and keeps this shard's copy current.
    pub catalog: Arc<Catalog>,
    /// Runs move jobs, and sends and receives their pieces.
    pub mover: Arc<Mover>,
    /// Starts the moves that even out the sizes and loads of the shards.
    pub balancer: Arc<Balancer>,
    /// Reads the changefeeds of the shards, and serves that of this shard.
    pub watcher: Arc<Watcher>,
    /// Adds and removes shards, and reports on them.
    pub admin: Arc<Admin>,
    /// Repairs a store that has lost a shard, or a part of its log.
    pub repairer: Arc<Repairer>,
}

impl Shards {
    /// Creates the components. They are idle until [`Shards::start_shards`].
    pub fn new(kv: Arc<Kv>, indexes: Arc<dyn Indexes>) -> Arc<Self> {
        let store = Arc::clone(&kv.store);
        let stats = Arc::default();
        let members = Members::new(&store);
        let rpc = Rpc::new(&store, &stats, &members);
        let router = Router::new(&rpc);
        let agreement = Agreement::new(&rpc, &router);
        let committer = Committer::new(&kv, &indexes, &rpc, &router, &agreement);
        let scanner = Scanner::new(&kv, &rpc, &router, &committer);
        let catalog = Catalog::new(&rpc, &agreement, &committer);
        store.set_users_source(Arc::<Catalog>::downgrade(&catalog));
        let mover = Mover::new(&indexes, &rpc, &router, &agreement, &committer, &catalog);
        let balancer = Balancer::new(&rpc, &catalog, &mover);
        let watcher = Watcher::new(&rpc, &router, &committer, &catalog);
        let admin = Admin::new(
            &kv, &rpc, &router, &agreement, &committer, &catalog, &balancer,
        );
        let repairer = Repairer::new(&rpc, &router, &agreement, &committer, &catalog, &admin);
        let shards = Self {
            store,
            kv,
            stats,
            members,
            rpc,
            router,
            agreement,
            committer,
            scanner,
            catalog,
            mover,
            balancer,
            watcher,
            admin,
            repairer,
        };
        shards.register_calls();
        Arc::new(shards)
    }

    fn register_calls(&self) {
        let rpc = &self.rpc;
        rpc.register::<RangesCall>(&self.router);
        rpc.register::<ClockCall>(&self.agreement);
        rpc.register::<BuildCall>(&self.agreement);
        rpc.register::<FormatCall>(&self.agreement);
        rpc.register::<NodesCall>(&self.agreement);
        rpc.register::<OriginalCall>(&self.agreement);
        rpc.register::<LeapCall>(&self.agreement);
        rpc.register::<SeenCall>(&self.agreement);
        rpc.register::<SettingsCall>(&self.agreement);
        rpc.register::<ChunkCall>(&self.committer);
        rpc.register::<EntriesCall>(&self.committer);
        rpc.register::<LeaveCall>(&self.committer);
        rpc.register::<SubkeysCall>(&self.committer);
        rpc.register::<ValidateCall>(&self.committer);
        rpc.register::<BeginScanCall>(&self.committer);
        rpc.register::<CheckRangesCall>(&self.committer);
        rpc.register::<StepCall>(&self.committer);
        rpc.register::<WriteCall>(&self.committer);
        rpc.register::<WithId<WriteCall>>(&self.committer);
        rpc.register::<WithId<StepCall>>(&self.committer);
        rpc.register::<SettleCall>(&self.committer);
        rpc.register::<GetCall>(&self.scanner);
        rpc.register::<KeysCall>(&self.scanner);
        rpc.register::<QuickReadCall>(&self.scanner);
        rpc.register::<PrefetchCall>(&self.scanner);
        rpc.register::<ConfirmCall>(&self.scanner);
        rpc.register::<LeaderCall>(&self.scanner);
        rpc.register::<MarkCall>(&self.scanner);
        rpc.register::<RenewCall>(&self.scanner);
        rpc.register::<ReadAloneCall>(&self.scanner);
        rpc.register::<ReadCall>(&self.scanner);
        rpc.register::<ExpireCall>(&self.scanner);
        rpc.register::<KeepCall>(&self.scanner);
        rpc.register::<ReadKeptCall>(&self.scanner);
        rpc.register::<ChangeCall>(&self.catalog);
        rpc.register::<CopyCall>(&self.catalog);
        rpc.register::<FetchCall>(&self.catalog);
        rpc.register::<MemberCall>(&self.catalog);
        rpc.register::<ReceiptsCall>(&self.catalog);
        rpc.register::<RetireCall>(&self.catalog);
        rpc.register::<VersionCall>(&self.catalog);
        rpc.register::<JobsCall>(&self.balancer);
        rpc.register::<PieceCall>(&self.mover);
        rpc.register::<ProbeCall>(&self.mover);
        rpc.register::<OutgoingCall>(&self.mover);
        rpc.register::<OwnedCall>(&self.mover);
        rpc.register::<SendCall>(&self.mover);
        rpc.register::<BalancerCall>(&self.balancer);
        rpc.register::<SurveyCall>(&self.balancer);
        rpc.register::<ChangesCall>(&self.watcher);
        rpc.register::<TimedChangesCall>(&self.watcher);
        rpc.register::<HeadCall>(&self.watcher);
        rpc.register::<CheckCall>(&self.admin);
        rpc.register::<HealthCall>(&self.admin);
        rpc.register::<OwnsCall>(&self.admin);
        rpc.register::<StatusCall>(&self.admin);
        rpc.register::<RepairCall>(&self.repairer);
    }
}
