//! `firn health`: a readiness check for containers that have no curl.

use clap::Args;
use firn_client::blocking::Client;
use firn_server::config::Config;

use crate::exit::Result;
use crate::flags::{SettingArgs, TlsArgs};
use crate::output::note;
use crate::store;

/// Check whether a server is ready (for container health checks)
///
/// Without --server or FIRN_SERVER, uses the address that `firn serve` would listen on, given the same environment and
/// the file in FIRN_CONFIG. It then sends no credentials, and does not verify the server's certificate, which seldom
/// names a local address.
#[derive(Debug, Args)]
pub(crate) struct HealthArgs {
    /// Server address [env: FIRN_SERVER]
    #[arg(long, value_name = "ADDR")]
    pub(crate) server: Option<String>,
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
}

pub(crate) fn run(args: &HealthArgs) -> Result<()> {
    let (builder, is_native) = match store::named_server(args.server.as_ref()) {
        Some(server) => (args.tls.builder(&server)?, true),
        None => {
            // The health check's user may lack permission to read the configuration file.
            let config = super::serve::load(&SettingArgs::default()).unwrap_or_else(|failure| {
                failure.print();
                Config::default()
            });
            let builder = firn_client::Client::builder(&address_of(&config));
            (
                builder.for_local_health_check(),
                config.http_dialect.dialect.is_none(),
            )
        }
    };
    // No retries: the health checker polls.
    let client = Client::build(builder.retries(0))?;
    match client.ready() {
        // Legacy dialects have no readiness route, so any status below 500 counts as ready.
        Err(error) if !is_native && error.problem().is_some_and(|p| p.status < 500) => {}
        result => result?,
    }
    note(format_args!("ready"));
    Ok(())
}

/// The address at which a local client reaches a server with this configuration.
fn address_of(config: &Config) -> String {
    let scheme = if config.tls_cert.is_some() {
        "https://"
    } else {
        ""
    };
    let (host, port) = config
        .http
        .rsplit_once(':')
        .unwrap_or((&config.http, "8080"));
    let host = match host {
        "0.0.0.0" | "" => "127.0.0.1",
        "[::]" => "[::1]",
        host => host,
    };
    format!("{scheme}{host}:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_probe_uses_the_listen_address() {
        let of = |http: &str| {
            address_of(&Config {
                http: http.into(),
                ..Config::default()
            })
        };
        assert_eq!(of("0.0.0.0:9000"), "127.0.0.1:9000");
        assert_eq!(of("[::]:80"), "[::1]:80");
        assert_eq!(of("10.0.0.7:8080"), "10.0.0.7:8080");
        let config = Config {
            tls_cert: Some("cert.pem".into()),
            ..Config::default()
        };
        assert_eq!(address_of(&config), "https://127.0.0.1:8080");
    }
}
