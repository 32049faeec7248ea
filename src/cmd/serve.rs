//! `firn serve`: loads the configuration and runs the server.

use crate::exit::Result;
use crate::flags::{ServeArgs, SettingArgs};
use crate::host;

/// Environment variable with the path of the configuration file.
const CONFIG: &str = "FIRN_CONFIG";

pub(crate) fn run(args: ServeArgs) -> Result<()> {
    let config = load(&args.settings)?;
    Ok(firn_server::serve::main(config)?)
}

/// Loads and validates the configuration. Flags override the environment, which overrides the file.
pub(crate) fn load(settings: &SettingArgs) -> Result<firn_server::config::Config> {
    let file = settings.config.clone().or_else(|| host::path_in(CONFIG));
    let environment = host::environment();
    let config = firn_server::config::load(file.as_deref(), environment, &settings.flags)?;
    config.validate()?;
    Ok(config)
}
