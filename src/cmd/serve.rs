//! `firn serve`: loads the configuration and runs the server.

use clap::Args;

use crate::exit::Result;
use crate::flags::SettingArgs;
use crate::host;

/// Run the server
///
/// Flags override FIRN_... environment variables, which override the configuration file. The server prints a `ready`
/// line on stdout once all listeners accept requests. SIGTERM starts a graceful shutdown; a second SIGTERM exits
/// immediately. SIGHUP reloads the certificates and users_file, if they are configured.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  firn serve --data-dir /var/lib/firn\n  firn serve --data-dir ./data --http 127.0.0.1:0\n  firn serve --config /etc/firn.toml"
)]
pub(crate) struct ServeArgs {
    #[command(flatten)]
    pub(crate) settings: SettingArgs,
}

/// Environment variable with the path of the configuration file.
const CONFIG: &str = "FIRN_CONFIG";

pub(crate) fn run(args: ServeArgs) -> Result<()> {
    let config = load(&args.settings)?;
    Ok(firn_server::serve::main(config)?)
}

/// Loads and validates the configuration. Flags override the environment, which overrides the file.
pub(crate) fn load(settings: &SettingArgs) -> Result<firn_server::config::Config> {
    let file = settings.config.clone().or_else(|| host::env_path(CONFIG));
    let environment = host::environment();
    let config = firn_server::config::load(file.as_deref(), environment, &settings.flags)?;
    config.validate()?;
    Ok(config)
}
