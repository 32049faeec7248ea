//! `firn config`: checks and prints the server configuration.

use std::io::Write;

use crate::exit::Result;
use crate::flags::{ConfigAction, ConfigArgs};
use crate::output;

pub(crate) fn run(args: ConfigArgs) -> Result<()> {
    let config = match args.action {
        ConfigAction::Check { settings } => {
            let config = super::serve::load(&settings)?;
            let notes = firn_server::serve::check_addresses(&config)?;
            for note in config.notes.iter().chain(&notes) {
                output::note(format_args!("{note}"));
            }
            output::note(format_args!("the configuration is valid"));
            return Ok(());
        }
        ConfigAction::Print {
            effective: true,
            settings,
        } => super::serve::load(&settings)?,
        ConfigAction::Print {
            effective: false, ..
        } => firn_server::config::Config::default(),
    };
    let mut out = output::stdout();
    out.write_all(config.to_toml().as_bytes())?;
    out.flush()?;
    Ok(())
}
