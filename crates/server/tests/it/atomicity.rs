//! A failed command changes nothing, no command loses an element, and no argument stops the server.
//!
//! The module `checks` is shared with `cluster/atomicity.rs`, which runs the same checks through a follower.

pub(crate) mod checks;
mod damaged_collections;
mod expansion;
mod extreme_arguments;
mod list_model;
mod rollback;

use firn_engine::Durability;
use firn_server::config::Config;

use crate::resp_client::Resp;
use crate::support::Running;

fn configure(config: &mut Config) {
    checks::set_limits(config);
    config.durability = Durability::Buffered;
}

/// A server with small limits, and a connection to it.
async fn start() -> (Running, Resp) {
    let server = Running::start_with(configure).await;
    let client = Resp::connect(server.resp.unwrap()).await;
    (server, client)
}
