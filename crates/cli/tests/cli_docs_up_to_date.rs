//! Checks that `docs/command-line.md` matches the commands' `--help` output.

use std::{env, fmt::Write as _, fs, path::Path};

use clap::{Arg, ArgAction, Command, Subcommand as _};
use tidelog_cli::{BrokerConfigCommand, ClientCommand};

const BEGIN: &str = "<!-- generated: begin -->\n";
const END: &str = "<!-- generated: end -->\n";
const REGENERATE: &str =
    "TIDELOG_REGENERATE=1 cargo test -p tidelog-cli --test cli_docs_up_to_date";
/// Flags that every command has. The document describes them once, in prose.
const SHARED: [&str; 4] = ["bootstrap_servers", "command_config", "timeout", "help"];

#[test]
fn the_documentation_lists_every_command_and_flag() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/command-line.md");
    let document = fs::read_to_string(&path).expect("docs/command-line.md is readable");
    let (head, rest) = document.split_once(BEGIN).expect("the generated part begins");
    let (tables, tail) = rest.split_once(END).expect("the generated part ends");
    let mut expected = String::new();
    let config = BrokerConfigCommand::augment_subcommands(Command::new("config"));
    let mut commands =
        ClientCommand::augment_subcommands(Command::new("tidelog")).subcommand(config);
    commands.build();
    describe(&commands, &mut expected);
    if env::var_os("TIDELOG_REGENERATE").is_some() {
        let document = [head, BEGIN, &expected, END, tail].concat();
        fs::write(&path, document).expect("docs/command-line.md is writable");
        return;
    }
    assert!(tables == expected, "docs/command-line.md is stale; run\n    {REGENERATE}");
}

/// Appends a heading, a description and a table of flags for each leaf command.
fn describe(command: &Command, text: &mut String) {
    if command.has_subcommands() {
        let own = command.get_subcommands().filter(|command| command.get_name() != "help");
        own.for_each(|command| describe(command, text));
        return;
    }
    let name = command.get_bin_name().expect("it was built");
    let positionals: String =
        command.get_positionals().map(|positional| format!(" {}", value(positional))).collect();
    let about = command.get_about().expect("every command says what it does");
    writeln!(text, "### `{name}{positionals}`\n\n{}.\n", about.to_string().trim_end_matches('.'))
        .expect("memory");
    writeln!(text, "| | |\n|---|---|").expect("memory");
    for argument in command.get_arguments().filter(|of| !SHARED.contains(&of.get_id().as_str())) {
        writeln!(text, "| `{}` | {} |", flag(argument), meaning(argument)).expect("memory");
    }
    text.push('\n');
}

fn flag(argument: &Arg) -> String {
    let short = argument.get_short().map(|short| format!("-{short}"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let mut names: Vec<String> = short.into_iter().chain(long).collect();
    let takes_value = matches!(argument.get_action(), ArgAction::Set | ArgAction::Append);
    if names.is_empty() {
        return value(argument);
    }
    if takes_value && let Some(last) = names.last_mut() {
        *last += &match argument.is_require_equals_set() {
            true => format!("[={}]", value(argument)),
            false => format!(" {}", value(argument)),
        };
    }
    names.join(", ")
}

fn value(argument: &Arg) -> String {
    let name = argument.get_value_names().and_then(|names| names.first());
    let name = name.map_or("VALUE".to_owned(), ToString::to_string);
    match argument.is_positional() && !argument.is_required_set() {
        true => format!("[{name}]"),
        false => name,
    }
}

/// Returns an argument's help text, followed by its possible values and its default.
fn meaning(argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help());
    let mut text = help.expect("every argument says what it is for").to_string();
    let values = argument.get_possible_values();
    if matches!(argument.get_action(), ArgAction::Set) && !values.is_empty() {
        let shown: Vec<String> = values
            .iter()
            .map(|value| match value.get_help() {
                Some(help) => {
                    let help = help.to_string();
                    format!("`{}` ({})", value.get_name(), help.trim_end_matches('.'))
                }
                None => format!("`{}`", value.get_name()),
            })
            .collect();
        text += &format!(": {}", shown.join(", "));
    }
    let default = argument.get_default_values().first().map(|value| value.to_string_lossy());
    if let Some(default) = default.filter(|value| !value.is_empty() && *value != "false") {
        text += &format!(". Default: `{default}`");
    }
    text.replace('\n', " ").replace('|', "\\|")
}
