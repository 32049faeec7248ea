//! The flags of `serve` are generated from the server's settings table, so that the configuration file, the environment
//! and the flags always use the same names.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};
use firn_server::config::SETTINGS;

use crate::flags::parse::path;

/// The configuration file, and a flag for every setting of the server.
#[derive(Debug, Default)]
pub(crate) struct SettingArgs {
    pub(crate) config: Option<PathBuf>,
    pub(crate) flags: Vec<(String, String)>,
}

impl Args for SettingArgs {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new("config")
            .long("config")
            .value_name("FILE")
            .value_parser(path())
            .help("The configuration file (TOML) [env: FIRN_CONFIG]");
        SETTINGS
            .iter()
            .fold(command.arg(config), |command, setting| {
                let mut help = format!(
                    "{} [env: {}]",
                    setting.help.trim_end_matches('.'),
                    setting.env
                );
                if !setting.default.is_empty() {
                    help.push_str(&format!(" [default: {}]", setting.default));
                }
                let mut arg = Arg::new(setting.key)
                    .long(setting.flag.trim_start_matches('-'))
                    .value_name(setting.metavar)
                    .action(ArgAction::Set)
                    .help(help);
                if setting.key == "dialect" {
                    arg = arg.action(ArgAction::Append);
                }
                if setting.metavar == "BOOL" {
                    arg = arg
                        .num_args(0..=1)
                        .require_equals(true)
                        .default_missing_value("true")
                        .hide_possible_values(true);
                }
                command.arg(arg)
            })
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut args = Self::default();
        args.update_from_arg_matches(matches)?;
        Ok(args)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.config = matches.get_one("config").cloned();
        self.flags = SETTINGS
            .iter()
            .filter_map(|setting| {
                // Only list settings can be repeated.
                let values = matches.get_many::<String>(setting.key)?;
                let value = values.cloned().collect::<Vec<_>>().join(",");
                Some((setting.key.to_owned(), value))
            })
            .collect();
        Ok(())
    }
}
