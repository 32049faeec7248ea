//! haproxy in front of a server. With its defaults, it does not tell the server that a client has left.

use std::fs;
use std::process::Command;

use crate::Result;
use crate::bench::session::Protocol;
use crate::bench::systems::{System, free_addresses};
use crate::server::Server;

pub(super) const PROGRAM: &str = "haproxy";
/// The settings that `docs/reference/limits.md` advises.
pub(super) const ADVISED: &str = "\
    option abortonclose
    timeout queue 200ms
    default-server maxconn 256
";

/// The timeouts have no defaults. These are the ones of Debian's package.
pub(super) fn start(backend: &str, settings: &str) -> Result<System> {
    let address = free_addresses(1)?[0].to_string();
    let config = format!(
        "\
listen firn
    mode http
    timeout connect 5s
    timeout client 50s
    timeout server 50s
    bind {address}
    {settings}
    server firn {backend}
"
    );
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("haproxy.cfg");
    fs::write(&path, config)?;
    let mut command = Command::new(PROGRAM);
    command.arg("-f").arg(path);
    let proxy = Server::spawn(command, dir, &address)?;
    System::when_ready(PROGRAM, Protocol::Http, vec![proxy])
}
