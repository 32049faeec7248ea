//! `firn cluster check`: compares the replicas of a cluster, or those of every shard.

use std::io::Write;
use std::time::Duration;

use firn_api::code::Code;
use firn_api::status::{CheckProgress, ReplicaCheck, ReplicaState};
use firn_client::blocking::Client;
use firn_io::Env;
use serde_json::json;

use super::{MemberArgs, send_to_leader_of, with_scheme_of};
use crate::exit::{Exit, Failure, Result};
use crate::output::{self, ReportFormat, warn};
use crate::progress::Progress;
use crate::{store, text};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The command stops waiting after this time without progress. The comparison itself continues on the servers.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The comparison in one cluster.
struct Running {
    shard: Option<u16>,
    /// Clients for polling the progress. There are several, because a node stops if its data turns out to differ.
    clients: Vec<Client>,
    id: u64,
    progress: CheckProgress,
    result: Option<ReplicaCheck>,
}

impl Running {
    /// Starts the comparison by asking `server` to forward the request to the shard. If that fails, the shard's
    /// own `addresses` are tried.
    fn start(
        member: &MemberArgs,
        server: &str,
        shard: Option<u16>,
        addresses: &[String],
    ) -> Result<Self> {
        let relay = Client::build(member.tls.builder(server)?.retries(0))?;
        let relay = relay.administering(shard.unwrap_or_default());
        let mut started = relay.check_replicas().map_err(Failure::from);
        let mut clients = Vec::new();
        if started.is_ok() {
            clients.push(relay.deadline(POLL_TIMEOUT));
        }
        for address in addresses {
            started =
                started.or_else(|_| send_to_leader_of(member, address, Client::check_replicas));
            let builder = member.tls.builder(address)?.retries(0);
            clients.push(Client::build(builder)?.deadline(POLL_TIMEOUT));
        }
        Ok(Self {
            shard,
            clients,
            id: started?,
            progress: CheckProgress::default(),
            result: None,
        })
    }

    /// Takes the progress from the first node that knows of this comparison, or of a later one.
    fn poll(&mut self) {
        let is_current = |progress: &CheckProgress| progress.id >= self.id;
        for client in &self.clients {
            let status = client.status().ok();
            let Some(check) = status.and_then(|status| status.cluster?.replicas) else {
                continue;
            };
            if let Some(last) = check.last.filter(is_current) {
                self.progress = last;
                self.result = Some(check);
                return;
            }
            if let Some(running) = check.running.filter(is_current) {
                self.progress = running;
                return;
            }
        }
    }
}

/// Starts the comparison in the server's cluster, or in all shards of its store. Also returns whether all have started.
fn start_all(member: &MemberArgs) -> Result<(Vec<Running>, bool)> {
    let server = store::server(member.server.as_ref());
    let client = member.tls.connect(&server)?;
    let urls = |addresses: Vec<&String>| -> Vec<String> {
        let advertised = addresses.into_iter().filter(|http| !http.is_empty());
        advertised
            .map(|http| with_scheme_of(&server, http))
            .collect()
    };
    let members = client.cluster()?.members;
    let shards = match client.shards() {
        Ok(store) => store.shards,
        Err(error) if error.code() == Some(Code::Unsupported) => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    if shards.is_empty() {
        let mut addresses = urls(members.iter().map(|it| &it.http).collect());
        addresses.insert(0, server.clone());
        return Ok((
            vec![Running::start(member, &server, None, &addresses)?],
            true,
        ));
    }
    let mut all = Vec::new();
    let mut is_complete = true;
    for shard in &shards {
        let addresses = urls(shard.members.iter().map(|it| &it.http).collect());
        match Running::start(member, &server, Some(shard.shard), &addresses) {
            Ok(running) => all.push(running),
            Err(failure) => {
                warn(format_args!("shard {} is not checked:", shard.shard));
                failure.print();
                is_complete = false;
            }
        }
    }
    Ok((all, is_complete))
}

fn wait_for(all: &mut [Running]) -> Result<()> {
    let clock = Env::os(1).clock;
    let mut bar = Progress::new("check", None);
    let mut progressed_at = clock.monotonic();
    let mut bytes_before = 0;
    while all.iter().any(|running| running.result.is_none()) {
        clock.sleep(POLL_INTERVAL);
        for running in all.iter_mut().filter(|it| it.result.is_none()) {
            running.poll();
        }
        let entries = all.iter().map(|it| it.progress.entries).sum();
        let bytes = all.iter().map(|it| it.progress.bytes).sum();
        bar.set(entries, bytes, 0);
        if bytes != bytes_before {
            bytes_before = bytes;
            progressed_at = clock.monotonic();
        } else if clock.monotonic() - progressed_at > STALL_TIMEOUT {
            let message = format!("the comparison has made no progress for {STALL_TIMEOUT:?}");
            let advice = "it needs a leader and free disk space; see `firn cluster status`";
            return Err(Failure::new(Exit::Unreachable, message).advise(advice));
        }
    }
    bar.finish();
    Ok(())
}

pub(super) fn run(member: &MemberArgs, format: ReportFormat) -> Result<()> {
    let (mut all, is_complete) = start_all(member)?;
    wait_for(&mut all)?;
    let results = all.iter().filter_map(|it| Some((it, it.result.as_ref()?)));
    if format == ReportFormat::Json {
        let as_json = |(running, check): (&Running, &ReplicaCheck)| {
            let mut fields = json!(check);
            fields["shard"] = json!(running.shard);
            fields
        };
        output::print_json(&results.clone().map(as_json).collect())?;
    } else {
        let mut out = output::stdout();
        for (running, check) in results.clone() {
            let shard = running.shard.map(|shard| format!("shard {shard}: "));
            writeln!(
                out,
                "{}{}: {} entries, {}. {}",
                shard.unwrap_or_default(),
                check.state,
                text::count(running.progress.entries),
                text::size(running.progress.bytes),
                check.summary
            )?;
        }
        out.flush()?;
    }
    let has = |state| results.clone().any(|(_, check)| check.state == state);
    if has(ReplicaState::Different) {
        return Err(Failure::silent(Exit::Corruption));
    }
    if has(ReplicaState::Unchecked) || !is_complete {
        return Err(Failure::silent(Exit::Unreachable));
    }
    if results
        .clone()
        .any(|(_, check)| !check.not_compared.is_empty())
    {
        // Exit code 1 also means that a check produced a warning.
        return Err(Failure::silent(Exit::NotFound));
    }
    Ok(())
}
