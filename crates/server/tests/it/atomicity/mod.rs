//! A failed command changes nothing, no command loses an element, and no argument stops the server.
//!
//! `cluster/atomicity.rs` runs the checks of `firn_testkit::checks::atomicity` through a follower.

mod damaged_collections;
mod expansion;
mod extreme_arguments;
mod list_model;
mod rollback;

use firn_engine::Durability;
use firn_server::config::Config;
use firn_testkit::checks::atomicity;
use firn_testkit::resp::Resp;
use firn_testkit::server::Running;

fn configure(config: &mut Config) {
    atomicity::set_limits(config);
    config.durability = Durability::Buffered;
}

/// A server with small limits, and a connection to it.
async fn start() -> (Running, Resp) {
    let server = Running::start_with(configure).await;
    let client = Resp::connect(server.resp.unwrap()).await;
    (server, client)
}
