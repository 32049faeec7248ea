//! `firn cluster`: shows and changes cluster membership.

use std::io::Write;

use clap::{Args, Subcommand};
use firn_api::code::Code;
use firn_api::http::ClusterReply;
use firn_api::status::{ClusterHealth, MemberHealth};
use firn_client::blocking::Client;
use serde_json::{Value, json};

use self::directory::{CloneArgs, RejoinArgs, ResetTimeArgs, ResumeArgs, StateArgs};
use self::node_name::NodeName;
use self::recover::RecoverArgs;
use self::resize::ResizeArgs;
use crate::exit::{Exit, Failure, Result};
use crate::flags::{SettingArgs, TlsArgs};
use crate::output::{self, ReportFormat, note};
use crate::store;

mod check;
mod directory;
mod node_name;
mod pattern;
mod recover;
mod resize;

/// Show and change cluster membership
///
/// `init`, `join`, `state`, `clone`, `take-over`, `recover`, `resume`, `rejoin` and `reset-time` work on a data
/// directory. The other commands contact any node.
#[derive(Debug, Args)]
#[command(
    after_help = "Three nodes on one machine:\n  firn serve --data-dir d1 --peer-addr 127.0.0.1:7001 --init-cluster\n  firn serve --data-dir d2 --http 127.0.0.1:8082 --resp off --peer-addr 127.0.0.1:7002 --join 127.0.0.1:8080\n  firn serve --data-dir d3 --http 127.0.0.1:8083 --resp off --peer-addr 127.0.0.1:7003 --join 127.0.0.1:8080"
)]
pub(crate) struct ClusterArgs {
    #[command(subcommand)]
    pub(crate) action: ClusterAction,
}

/// Flags that select the cluster node to contact.
#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Server address, or several nodes separated by commas; use https://ADDR for TLS [env: FIRN_SERVER]
    /// [default: 127.0.0.1:8080]
    #[arg(long, value_name = "ADDR")]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterAction {
    /// Bootstrap a new cluster from a data directory, keeping its data; accepts the flags of serve
    Init {
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Prepare an empty data directory as a node of the cluster given with --join; accepts the flags of serve
    Join {
        #[command(flatten)]
        settings: SettingArgs,
    },
    /// Print the cluster status as one node sees it
    Status {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// List the cluster members as the leader sees them
    Members {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Compare the contents of all nodes now, in the cluster or in every shard
    ///
    /// Writes go on meanwhile, and each node reads at cluster.check_rate. A node that differs from the majority stops.
    /// Exits with code 5 if a node differs, 3 if fewer than two were compared, and 1 if one was left out.
    Check {
        /// Output format
        #[arg(long, value_enum, value_name = "FORMAT", default_value = "table")]
        format: ReportFormat,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Promote a learner or a standby that has caught up to a voter
    Promote {
        /// Node ID, peer or HTTP address, or a host that names one member
        #[arg(value_name = "NODE", value_parser = NodeName::parse)]
        node: NodeName,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Demote a voter to a learner
    Demote {
        /// Node ID, peer or HTTP address, or a host that names one member
        #[arg(value_name = "NODE", value_parser = NodeName::parse)]
        node: NodeName,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Remove a node permanently; it is fenced, and keeps its data
    Remove {
        /// Node ID, peer or HTTP address, or a host that names one member
        #[arg(value_name = "NODE", value_parser = NodeName::parse)]
        node: NodeName,
        /// Remove the node even if the remaining reachable nodes do not form a quorum
        #[arg(long)]
        force: bool,
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Transfer leadership to the given node, or to the most up-to-date one
    Transfer {
        /// Node ID, peer or HTTP address, or a host that names one member
        #[arg(value_name = "NODE", value_parser = NodeName::parse)]
        node: Option<NodeName>,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Bring a store on numbered hosts, such as the pods of StatefulSets, to a number of nodes and shards
    ///
    /// Drains and removes the shards with higher numbers, removes the members with higher numbers, makes the
    /// other hosts voters, and adds the missing clusters as shards. It starts and stops no process: run it after
    /// you start hosts, and with --shrink-only before you stop any. It is safe to interrupt and to repeat.
    #[command(
        after_help = "Example:\n  firn cluster resize --hosts 'https://db-{shard}-{node}.example.net:8080' --nodes 3 --shards 2"
    )]
    Resize(ResizeArgs),
    /// Raise the format version of the cluster, or of all shards, once every node supports it
    ///
    /// Until the upgrade, old and new builds work together. Afterwards, older builds are rejected, and the only way
    /// back is to restore a copy. If any nodes run an older build or are unreachable, the command fails and lists them.
    Upgrade {
        /// Skip the confirmation prompt
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        member: MemberArgs,
    },
    /// Turn a surviving node or a standby into a single-node cluster
    ///
    /// Use this only after a permanent loss of quorum. All entries in this node's log are kept, committed or not.
    /// Acknowledged writes that only the lost nodes had are lost. The command asks the old members first, and is
    /// refused while they have a quorum, or run but cannot be asked. They are fenced when they reach the new cluster,
    /// even if they were only cut off. For a drill, use `clone`.
    Recover(RecoverArgs),
    /// Copy a stopped node or a checkpoint into a separate store, for a drill or for staging
    ///
    /// The source stays as it is. The clone gets new IDs, never contacts its original, and uploads nothing beside the
    /// original's backups. The clone of a shard has only that shard's keys.
    Clone(CloneArgs),
    /// Make a restored clone the replacement of its original, with the writes that it has taken since
    ///
    /// Run it on the directory that was restored, and for a sharded store on that of each shard. From its next start,
    /// the cluster fences the original's nodes, and may upload beside their backups. The command is refused while they
    /// have a quorum.
    TakeOver(directory::TakeOverArgs),
    /// Print the state file of a node, which may be running; exits with 3 if the node is fenced
    State(StateArgs),
    /// Lift the fence of a stopped node; it checks everything again at its next start
    Resume(ResumeArgs),
    /// Set the data of a stopped node aside, so that it joins as a new node at its next start
    Rejoin(RejoinArgs),
    /// Make a stopped node forget how far cluster time is behind its wall clock
    ///
    /// Stop all nodes, and run it for each. Cluster time then jumps to the wall clocks, and keys expire that much
    /// sooner.
    ResetTime(ResetTimeArgs),
}

/// Maximum number of nodes to try when following redirects to the leader.
const MAX_HOPS: usize = 3;

pub(crate) fn run(args: ClusterArgs) -> Result<()> {
    match args.action {
        ClusterAction::Init { settings } => {
            let mut config = super::serve::load(&settings)?;
            config.init_cluster = true;
            prepare(&config, "the first node")
        }
        ClusterAction::Join { settings } => {
            let config = super::serve::load(&settings)?;
            if config.join.is_empty() {
                return Err(Failure::usage(
                    "--join is required: pass the address of a cluster member",
                ));
            }
            prepare(&config, "a learner")
        }
        ClusterAction::Status { format, member } => status(&member, format),
        ClusterAction::Members { format, member } => members(&member, format),
        ClusterAction::Check { format, member } => check::run(&member, format),
        ClusterAction::Promote { node, member } => {
            let node = resolve(&member, &node)?;
            send_to_leader(&member, |client| client.promote(node.id))?;
            note(format_args!("{} is now a voter", node.label));
            Ok(())
        }
        ClusterAction::Demote { node, member } => {
            let node = resolve(&member, &node)?;
            send_to_leader(&member, |client| client.demote(node.id))?;
            note(format_args!("{} is now a learner", node.label));
            Ok(())
        }
        ClusterAction::Remove {
            node,
            force,
            yes,
            member,
        } => {
            let node = resolve(&member, &node)?;
            super::confirm(yes, &format!("this removes {} permanently", node.label))?;
            send_to_leader(&member, |client| client.remove(node.id, force))?;
            note(format_args!("removed {}", node.label));
            Ok(())
        }
        ClusterAction::Transfer { node, member } => {
            let node = node.map(|node| resolve(&member, &node)).transpose()?;
            let id = node.map(|node| node.id);
            let leader = send_to_leader(&member, |client| client.transfer(id))?;
            note(format_args!("node {leader} is now the leader"));
            Ok(())
        }
        ClusterAction::Resize(args) => resize::run(&args),
        ClusterAction::Upgrade { yes, member } => {
            let warning = "this raises the format version: older builds will be rejected, and the only way back is to \
                restore a copy";
            super::confirm(yes, warning)?;
            let version = send_to_leader(&member, Client::upgrade)?;
            if version < firn_engine::formats::NEWEST {
                let message = format!(
                    "the cluster is only at format version {version}, because its leader runs an older build"
                );
                return Err(Failure::new(Exit::Refused, message)
                    .advise("restart all nodes with this build, and repeat the command"));
            }
            note(format_args!("the cluster is at format version {version}"));
            Ok(())
        }
        ClusterAction::Recover(args) => recover::run(&args),
        ClusterAction::Clone(args) => directory::clone(&args),
        ClusterAction::TakeOver(args) => directory::take_over(&args),
        ClusterAction::State(args) => directory::state(&args),
        ClusterAction::Resume(args) => directory::resume(&args),
        ClusterAction::Rejoin(args) => directory::rejoin(&args),
        ClusterAction::ResetTime(args) => directory::reset_time(&args),
    }
}

/// A member's ID, and its description for messages.
struct Resolved {
    id: u64,
    label: String,
}

/// Looks up a member, so that messages give both its ID and its address. IDs follow the order of joining, so node 4
/// need not be on the fourth host.
fn resolve(member: &MemberArgs, name: &NodeName) -> Result<Resolved> {
    let client = member.tls.connect(&store::server(member.server.as_ref()))?;
    let status = client.cluster()?;
    match name {
        NodeName::Id(id) => {
            // Accept an ID that this node does not list: its view may be outdated, so the leader decides.
            let label = match status.members.iter().find(|it| it.node == *id) {
                Some(found) => node_name::describe(found),
                None => format!("node {id} (not a known member)"),
            };
            Ok(Resolved { id: *id, label })
        }
        NodeName::Address(address) => {
            let members = leader_view(member, status).members;
            let found = node_name::find(&members, address)?;
            Ok(Resolved {
                id: found.node,
                label: node_name::describe(found),
            })
        }
    }
}

fn prepare(config: &firn_server::config::Config, state: &str) -> Result<()> {
    let identity = firn_server::serve::prepare_node(config)?;
    let mut out = output::stdout();
    writeln!(out, "cluster {} node {}", identity.cluster, identity.node)?;
    out.flush()?;
    let dir = config.data_dir.display();
    note(format_args!(
        "{dir} is {state}; start it with `firn serve` and the same flags"
    ));
    Ok(())
}

/// Returns the address `http` with the scheme `https://` if the user's address `server_address` has it.
fn with_scheme_of(server_address: &str, http: &str) -> String {
    if server_address.starts_with("https://") {
        format!("https://{http}")
    } else {
        http.to_owned()
    }
}

/// Sends a request to the selected server and follows redirects to the leader.
fn send_to_leader<T>(
    member: &MemberArgs,
    request: impl Fn(&Client) -> std::result::Result<T, firn_client::Error>,
) -> Result<T> {
    send_to_leader_of(member, &store::server(member.server.as_ref()), request)
}

/// Like [`send_to_leader`], through the node at `server_address`.
fn send_to_leader_of<T>(
    member: &MemberArgs,
    server_address: &str,
    request: impl Fn(&Client) -> std::result::Result<T, firn_client::Error>,
) -> Result<T> {
    let mut address = server_address.to_owned();
    for _ in 0..MAX_HOPS {
        let error = match request(&member.tls.connect(&address)?) {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        match error.problem().and_then(|problem| problem.leader.clone()) {
            Some(leader) => address = with_scheme_of(server_address, &leader),
            None => return Err(error.into()),
        }
    }
    Err(Failure::new(
        Exit::Unreachable,
        "cannot find the leader; try again",
    ))
}

fn index(index: Option<u64>) -> String {
    index.map_or("-".into(), |index| index.to_string())
}

/// Gets the cluster's health from the node that sent `status`. If that node's release lacks the status route, asks the
/// other members. Returns `None` if none of them reports it.
fn health(
    member: &MemberArgs,
    client: &Client,
    status: &ClusterReply,
) -> Result<Option<ClusterHealth>> {
    match client.status() {
        Err(error) if error.code() == Some(Code::RouteNotFound) => {}
        reply => return Ok(reply?.cluster),
    }
    let server_address = store::server(member.server.as_ref());
    let others = status.members.iter();
    let mut others = others.filter(|other| other.node != status.node && !other.http.is_empty());
    Ok(others.find_map(|other| {
        let address = with_scheme_of(&server_address, &other.http);
        let mut health = member.tls.connect(&address).ok()?.status().ok()?.cluster?;
        health.summary = format!("As node {} sees it: {}", other.node, health.summary);
        Some(health)
    }))
}

fn health_of(health: Option<&ClusterHealth>, node: u64) -> Option<&MemberHealth> {
    health?.members.iter().find(|member| member.node == node)
}

/// Returns the members as JSON, each with its `state`, `standby` and `version`.
fn members_json(status: &ClusterReply, health: Option<&ClusterHealth>) -> Value {
    let members = status.members.iter().map(|member| {
        let (mut fields, health) = (json!(member), health_of(health, member.node));
        fields["state"] = json!(health.map(|health| health.state));
        fields["standby"] = json!(health.is_some_and(|health| health.standby));
        fields["version"] = json!(health.and_then(|health| health.version.as_ref()));
        fields
    });
    members.collect()
}

fn print_members(status: &ClusterReply, health: Option<&ClusterHealth>) -> Result<()> {
    let head = [
        "node",
        "role",
        "peer",
        "http",
        "resp",
        "lag",
        "last contact",
        "max format",
        "version",
        "state",
    ];
    let mut table = output::Table::new(&head);
    let shown = |text: &str| if text.is_empty() { "-" } else { text }.to_owned();
    for member in &status.members {
        let health = health_of(health, member.node);
        let silent_ms = health.and_then(|health| health.silent_ms);
        let silent_ms = member
            .heard_ms
            .or(silent_ms.filter(|_| member.node != status.node));
        let last_contact = silent_ms.map_or("-".into(), |ms| format!("{ms}ms"));
        let state = health.map_or("-".into(), |health| match &health.reason {
            Some(reason) => format!("{} ({reason})", health.state),
            None => health.state.to_string(),
        });
        let role = match health.filter(|health| health.standby) {
            None => member.role.clone(),
            Some(standby) => standby.standby_lag_ms.map_or("standby".into(), |ms| {
                format!("standby ({:.1}s behind)", ms as f64 / 1e3)
            }),
        };
        table.row([
            member.node.to_string(),
            role,
            shown(&member.peer),
            shown(&member.http),
            shown(&member.resp),
            index(member.lag.or(health.and_then(|health| health.lag))),
            last_contact,
            member
                .knows_level
                .map_or("-".into(), |version| version.to_string()),
            shown(
                health
                    .and_then(|health| health.version.as_deref())
                    .unwrap_or_default(),
            ),
            state,
        ]);
    }
    let mut out = output::stdout();
    table.print(&mut out)?;
    out.flush()?;
    Ok(())
}

/// Returns an upgrade hint if all nodes support a newer format version, or else an empty string.
fn upgrade_hint(status: &ClusterReply) -> String {
    let common = status.members.iter().map(|member| member.knows_level).min();
    match common.flatten().filter(|&common| common > status.level) {
        Some(common) => format!("; all nodes support {common}: run `firn cluster upgrade`"),
        None => String::new(),
    }
}

fn status(member: &MemberArgs, format: ReportFormat) -> Result<()> {
    let client = member.tls.connect(&store::server(member.server.as_ref()))?;
    let status = client.cluster()?;
    let health = health(member, &client, &status)?;
    if format == ReportFormat::Json {
        let mut fields = json!(status);
        fields["members"] = members_json(&status, health.as_ref());
        fields["health"] = json!(health);
        output::print_json(&fields)?;
    } else {
        let mut out = output::stdout();
        let leader = status
            .leader
            .map_or("none".into(), |id| format!("node {id}"));
        writeln!(out, "cluster    {}", status.cluster)?;
        writeln!(out, "node       {}, {}", status.node, status.role)?;
        writeln!(out, "leader     {leader}, term {}", status.term)?;
        writeln!(
            out,
            "entries    last {}, committed {}, applied {}",
            index(status.last_index),
            index(status.committed_index),
            index(status.applied_index)
        )?;
        writeln!(
            out,
            "format     version {}{}",
            status.level,
            upgrade_hint(&status)
        )?;
        let trouble = status.trouble.as_deref();
        writeln!(out, "ready      {}", trouble.unwrap_or("yes"))?;
        match &health {
            Some(health) => writeln!(out, "health     {}: {}", health.state, health.summary)?,
            None => writeln!(
                out,
                "health     unknown: no reachable node runs a release that reports it"
            )?,
        }
        if let Some(replicas) = health.as_ref().and_then(|health| health.replicas.as_ref()) {
            writeln!(out, "replicas   {}: {}", replicas.state, replicas.summary)?;
        }
        writeln!(out)?;
        out.flush()?;
        drop(out);
        print_members(&status, health.as_ref())?;
    }
    if status.trouble.is_some() {
        return Err(Failure::silent(Exit::Unreachable));
    }
    Ok(())
}

/// Returns the leader's view, which is current and includes replication lag and contact times. Returns `status` if the
/// leader does not answer.
fn leader_view(member: &MemberArgs, status: ClusterReply) -> ClusterReply {
    let server_address = store::server(member.server.as_ref());
    let leader = status
        .members
        .iter()
        .find(|m| Some(m.node) == status.leader);
    if let Some(leader) = leader.filter(|m| m.node != status.node && !m.http.is_empty())
        && let address = with_scheme_of(&server_address, &leader.http)
        && let Ok(client) = member.tls.connect(&address)
        && let Ok(leader_status) = client.cluster()
    {
        return leader_status;
    }
    status
}

fn members(member: &MemberArgs, format: ReportFormat) -> Result<()> {
    let client = member.tls.connect(&store::server(member.server.as_ref()))?;
    let status = client.cluster()?;
    let health = health(member, &client, &status)?;
    let status = leader_view(member, status);
    if format == ReportFormat::Json {
        return output::print_json(&members_json(&status, health.as_ref()));
    }
    print_members(&status, health.as_ref())
}
