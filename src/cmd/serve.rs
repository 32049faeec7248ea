//! `firn serve`: loads the configuration and runs the server.

use clap::Args;
use firn_server::config::unquote_variable;
use firn_server::serve::StartOptions;

use crate::exit::{Failure, Result};
use crate::flags::SettingArgs;
use crate::host;

/// Run the server
///
/// Flags override FIRN_... environment variables, which override the configuration file. The server prints a `ready`
/// line on stdout once all listeners accept requests. SIGTERM starts a graceful shutdown; a second SIGTERM exits
/// immediately. The certificates and users_file are reloaded when they change, and on SIGHUP.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn serve --data-dir /var/lib/firn\n  firn serve --data-dir ./data --http 127.0.0.1:0\n  firn serve --config /etc/firn.toml"
)]
pub(crate) struct ServeArgs {
    /// If this node was removed from its cluster, delete its data and join as a new node [env: FIRN_CLUSTER_REJOIN]
    #[arg(long)]
    pub(crate) cluster_rejoin: bool,
    #[command(flatten)]
    pub(crate) settings: SettingArgs,
}

/// Environment variable with the path of the configuration file.
const CONFIG: &str = "FIRN_CONFIG";
/// Environment variable for `--cluster-rejoin`.
const REJOIN: &str = "FIRN_CLUSTER_REJOIN";

pub(crate) fn run(args: ServeArgs) -> Result<()> {
    let config = load(&args.settings)?;
    let mut options = StartOptions::default();
    options.may_rejoin = args.cluster_rejoin || is_rejoin_set()?;
    let mut fitted = config.clone();
    fitted.fit(&firn_server::config::Machine::detect());
    crate::allocator::tune_for_server(fitted.memory_bytes);
    Ok(firn_server::serve::main_with(config, options)?)
}

/// Reads the variable for `--cluster-rejoin`.
pub(crate) fn is_rejoin_set() -> Result<bool> {
    match host::env_var(REJOIN).as_deref().map(unquote_variable) {
        None | Some("" | "false") => Ok(false),
        Some("true") => Ok(true),
        Some(other) => Err(Failure::usage(format!(
            "{REJOIN}: {other:?} is neither true nor false"
        ))),
    }
}

/// Loads and validates the configuration. Flags override the environment, which overrides the file.
pub(crate) fn load(settings: &SettingArgs) -> Result<firn_server::config::Config> {
    let file = settings.config.clone().or_else(|| host::env_path(CONFIG));
    let environment = host::environment();
    let config = firn_server::config::load(file.as_deref(), environment, &settings.flags)?;
    config.validate()?;
    Ok(config)
}
