//! Generates shell completions, manual pages and the Markdown reference from the command-line definitions.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write;
use std::path::PathBuf;

use clap::{Arg, Args, Command, CommandFactory};
use firn_server::config::SETTINGS;

use crate::cmd::cli::Cli;
use crate::exit::{Exit, Failure, Result};
use crate::flags::parse::path;
use crate::host;
use crate::output;

/// Print a shell completion script
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  mkdir -p ~/.local/share/bash-completion/completions\n  firn completions bash > ~/.local/share/bash-completion/completions/firn"
)]
pub(crate) struct CompletionsArgs {
    /// Shell
    #[arg(value_enum, value_name = "SHELL")]
    pub(crate) shell: clap_complete::Shell,
}

/// Print the command-line reference in Markdown
#[derive(Debug, Args)]
pub(crate) struct ReferenceArgs {
    /// Settings reference instead of the command-line reference
    #[arg(long)]
    pub(crate) settings: bool,
}

/// Write the manual pages
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// Output directory
    #[arg(long, value_name = "DIR", value_parser = path())]
    pub(crate) dir: PathBuf,
}

/// `firn completions`
pub(crate) fn completions(args: &CompletionsArgs) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "firn", &mut script);
    let mut out = output::stdout();
    out.write_all(&script)?;
    out.flush()?;
    Ok(())
}

/// `firn man`
pub(crate) fn man(args: &ManArgs) -> Result<()> {
    let mut command = Cli::command();
    command.build();
    let mut pages = vec![command.clone().display_name("firn")];
    for subcommand in command.get_subcommands().filter(is_shown) {
        let name = format!("firn-{}", subcommand.get_name());
        pages.push(subcommand.clone().display_name(name));
    }
    for page in pages {
        let man = clap_mangen::Man::new(page);
        let mut text = Vec::new();
        man.render(&mut text)?;
        host::write_generated(&args.dir.join(man.get_filename()), &text, "\n.TH firn")?;
    }
    Ok(())
}

/// `firn reference`: `docs/reference/cli.md`, or `docs/reference/configuration.md`.
pub(crate) fn reference(args: &ReferenceArgs) -> Result<()> {
    let text = if args.settings {
        settings()
    } else {
        markdown()
    };
    let text = text.map_err(|_| Failure::new(Exit::Refused, "out of memory"))?;
    let mut out = output::stdout();
    out.write_all(text.as_bytes())?;
    out.flush()?;
    Ok(())
}

/// Whether a subcommand is documented. Hidden subcommands and `help` are not.
fn is_shown(subcommand: &&Command) -> bool {
    !subcommand.is_hide_set() && subcommand.get_name() != "help"
}

fn settings() -> std::result::Result<String, std::fmt::Error> {
    let mut out = String::from(
        "# Configuration\n\n\
         <!-- Generated from the table of settings by `cargo xtask docs`; do not edit. -->\n\n\
         `firn serve` reads each setting from three sources. A later source overrides an earlier one:\n\n\
         1. a key in the TOML file given with `--config` or `FIRN_CONFIG`\n\
         2. an environment variable: `FIRN_` and the key in upper case, with `_` for a dot \
         (`FIRN_LIMITS_VALUE_BYTES`)\n\
         3. a flag: the key with `-` for dots and underscores (`--limits-value-bytes 128MiB`)\n\n\
         `firn config check` validates the configuration, and `firn config print --effective` shows the result.\n\
         Keys without a section go above the first `[section]` of the file.\n",
    );
    let mut current_section = None;
    for setting in SETTINGS {
        let (section, name) = setting.key.split_once('.').unwrap_or(("", setting.key));
        if current_section != Some(section) {
            let title = match section {
                "" => "The server".into(),
                section => format!("`[{section}]`"),
            };
            write!(out, "\n## {title}\n\n| Key | Default | |\n|---|---|---|\n")?;
            current_section = Some(section);
        }
        let default = match setting.default {
            "" => String::new(),
            default => format!("`{default}`"),
        };
        writeln!(
            out,
            "| `{name}` | {default} | {} |",
            setting.help.replace('|', "\\|")
        )?;
    }
    Ok(out)
}

fn markdown() -> std::result::Result<String, std::fmt::Error> {
    let mut root = Cli::command();
    root.build();
    let mut out = String::new();
    writeln!(out, "# The command line\n")?;
    writeln!(
        out,
        "<!-- Generated from the help texts by `cargo xtask docs`; do not edit. -->\n"
    )?;
    if let Some(about) = root.get_about() {
        writeln!(out, "{about}\n")?;
    }
    writeln!(out, "| Exit code | Meaning |\n|---|---|")?;
    for (exit, meaning) in crate::exit::EXIT_CODES {
        writeln!(out, "| {} | {meaning} |", exit as u8)?;
    }
    writeln!(
        out,
        "\nData goes to stdout, messages to stderr. `--quiet` silences messages; `NO_COLOR` is honoured."
    )?;
    let shared = SharedOptions::of(&root)?;
    shared.write(&mut out)?;
    for subcommand in root.get_subcommands().filter(is_shown) {
        let path = format!("firn {}", subcommand.get_name());
        section(subcommand, &path, 2, &shared, &mut out)?;
    }
    Ok(out)
}

/// Returns the arguments to list in a command's table, and whether the command also accepts all server settings, which
/// are then not listed.
fn listed_arguments(command: &Command) -> (Vec<&Arg>, bool) {
    let shown = |arg: &&Arg| {
        !arg.is_hide_set() && !["help", "version", "quiet"].contains(&arg.get_id().as_str())
    };
    let is_setting = |arg: &&Arg| SETTINGS.iter().any(|setting| arg.get_id() == setting.key);
    // A command that takes only some settings lists them like other flags.
    let takes_all = command.get_arguments().filter(is_setting).count() == SETTINGS.len();
    let args = command.get_arguments().filter(shown);
    let listed = args.filter(|arg| !(takes_all && is_setting(arg)));
    (listed.collect(), takes_all)
}

fn row_of(arg: &Arg) -> std::result::Result<String, std::fmt::Error> {
    let mut text = String::new();
    row(arg, &mut text)?;
    Ok(text)
}

/// Names for the runs of shared options that many commands take. A run may contain the name of an earlier one.
const OPTION_SETS: [(&str, &str); 4] = [
    (
        "*credentials*",
        "`--ca`, `--cert`, `--cert-key`, `--user`, `--password-file`, `--token-file`",
    ),
    (
        "*store*",
        "`--server`, `--data-dir`, `--ns`, `--memory`, `--no-direct-routing`, *credentials*",
    ),
    ("*range*", "`--prefix`, `--start`, `--end`, `--include-end`"),
    (
        "*source*",
        "`--source-password-file`, `--source-ca`, `--source-name`, `--source-pin`, `--source-cert`, \
         `--source-cert-key`, `--source-alias`, `--one-shard`",
    ),
];

/// The table rows of the options that several commands have, by their names.
struct SharedOptions(BTreeMap<String, String>);

impl SharedOptions {
    fn of(root: &Command) -> std::result::Result<Self, std::fmt::Error> {
        let mut counts = BTreeMap::<_, usize>::new();
        let mut commands = Vec::from_iter(root.get_subcommands().filter(is_shown));
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands().filter(is_shown));
            for arg in listed_arguments(command).0 {
                if let Some(name) = arg.get_long() {
                    *counts.entry((name.to_owned(), row_of(arg)?)).or_default() += 1;
                }
            }
        }
        let mut repeated = Vec::from_iter(counts.into_iter().filter(|(_, count)| *count > 1));
        // If commands describe one option name differently, keep the most common description. It sorts last, and so
        // overwrites the others in the map.
        repeated.sort_by_key(|(_, count)| *count);
        Ok(Self(
            repeated.into_iter().map(|(option, _)| option).collect(),
        ))
    }

    fn write(&self, out: &mut String) -> std::fmt::Result {
        writeln!(
            out,
            "\n## Shared options\n\nEach command below names those that it takes.\n\n| | |\n|---|---|"
        )?;
        out.extend(self.0.values().map(String::as_str));
        writeln!(out, "\nA name in italics stands for a set of them:\n")?;
        writeln!(out, "| Set | Options |\n|---|---|")?;
        for (name, options) in OPTION_SETS {
            writeln!(out, "| {name} | {options} |")?;
        }
        Ok(())
    }
}

fn section(
    command: &Command,
    path: &str,
    depth: usize,
    shared: &SharedOptions,
    out: &mut String,
) -> std::result::Result<(), std::fmt::Error> {
    writeln!(out, "\n{} {path}\n", "#".repeat(depth))?;
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        writeln!(out, "{about}\n")?;
    }
    let aliases: Vec<_> = command
        .get_visible_aliases()
        .map(|alias| format!("`{alias}`"))
        .collect();
    if !aliases.is_empty() {
        writeln!(out, "Aliases: {}.\n", aliases.join(" and "))?;
    }
    let (args, takes_settings) = listed_arguments(command);
    let mut rows = String::new();
    let mut shared_names = Vec::new();
    for arg in args {
        let text = row_of(arg)?;
        match arg
            .get_long()
            .filter(|name| shared.0.get(*name) == Some(&text))
        {
            Some(name) => shared_names.push(format!("`--{name}`")),
            None => rows.push_str(&text),
        }
    }
    if takes_settings {
        rows.push_str("| `--...` | Every setting in [configuration.md](configuration.md) |\n");
    }
    if !rows.is_empty() {
        writeln!(out, "| | |\n|---|---|\n{rows}")?;
    }
    if !shared_names.is_empty() {
        let mut names = shared_names.join(", ");
        for (name, options) in OPTION_SETS {
            names = names.replace(options, name);
        }
        writeln!(out, "[Shared options](#shared-options): {names}.")?;
    }
    if let Some(examples) = command.get_after_help() {
        writeln!(out, "\n```\n{examples}\n```")?;
    }
    for subcommand in command.get_subcommands().filter(is_shown) {
        section(
            subcommand,
            &format!("{path} {}", subcommand.get_name()),
            depth + 1,
            shared,
            out,
        )?;
    }
    Ok(())
}

fn row(arg: &Arg, out: &mut String) -> std::result::Result<(), std::fmt::Error> {
    let mut name = String::new();
    if let Some(long) = arg.get_long() {
        write!(name, "--{long}")?;
    }
    for alias in arg.get_visible_aliases().unwrap_or_default() {
        write!(name, ", --{alias}")?;
    }
    let values = arg.get_value_names().unwrap_or_default();
    if let (true, [value]) = (arg.is_require_equals_set(), values) {
        write!(name, "[={value}]")?;
    } else if arg.get_action().takes_values() {
        for value in values {
            if !name.is_empty() {
                name.push(' ');
            }
            name.push_str(value);
        }
    }
    let mut help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let values = arg.get_possible_values();
    if arg.get_action().takes_values() && !values.is_empty() {
        let names: Vec<_> = values
            .iter()
            .map(|value| format!("`{}`", value.get_name()))
            .collect();
        write!(help, ": {}", names.join(", "))?;
    }
    let defaults: Vec<_> = arg
        .get_default_values()
        .iter()
        .map(|v| v.to_string_lossy())
        .collect();
    if arg.get_action().takes_values() && defaults.iter().any(|value| !value.is_empty()) {
        write!(help, " [default: {}]", defaults.join(","))?;
    }
    writeln!(out, "| `{name}` | {} |", help.replace('|', "\\|"))
}
