//! Generates the scripts with which shells complete the commands and flags of `tidelog`.

use clap::{CommandFactory as _, ValueEnum};

use crate::cli::Cli;

/// A shell that has a completion script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Returns the completion script for a shell.
pub fn script(shell: Shell) -> String {
    let generator = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    let mut script = Vec::new();
    // This builds every subcommand, so the script also has the arguments that `LazyArgs` defers.
    clap_complete::generate(generator, &mut Cli::command(), "tidelog", &mut script);
    String::from_utf8(script).expect("the completion script must be UTF-8")
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    /// Calls the function that the script registers, as bash does for a tab behind the last word.
    const PRESS_TAB: &str = r#"
        source "$0"
        function=$(complete -p tidelog | sed 's/.* -F \([^ ]*\) .*/\1/')
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
        "$function" tidelog "${COMP_WORDS[COMP_CWORD]}" "${COMP_WORDS[COMP_CWORD - 1]}"
        echo "${COMPREPLY[*]}"
    "#;

    #[test]
    fn bash_completes_commands_flags_and_values() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, script(Shell::Bash)).unwrap();
        for (line, expected) in [
            ("tidelog top", "topic top"),
            ("tidelog topic cr", "create"),
            ("tidelog topic create orders --part", "--partitions"),
            ("tidelog group describe billing --output ", "table json"),
            ("tidelog cluster finalize-upgrade --boot", "--bootstrap-servers"),
            ("tidelog bench verify --pat", "--patience"),
        ] {
            let mut bash = Command::new("bash");
            bash.args(["-c", PRESS_TAB]).arg(file.path()).args(line.split(' '));
            let output = bash.output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout).trim_end(), expected, "{output:?}");
        }
    }

    #[test]
    fn every_script_has_the_flags_of_lazy_commands() {
        for shell in Shell::value_variants() {
            assert!(script(*shell).contains("if-not-exists"), "{shell:?}");
        }
    }
}
