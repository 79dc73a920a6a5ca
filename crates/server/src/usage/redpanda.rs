//! Translates `redpanda start`, which a Compose file passes after a swap of the image.

use tidelog_admin::text::shell_word;

/// Redpanda's flags that `serve` has under another name. Both take a list of named addresses.
const LISTENER_FLAGS: [(&str, &str); 2] =
    [("--kafka-addr", "--listen"), ("--advertise-kafka-addr", "--advertise")];
const REGISTRY_FLAG: &str = "--schema-registry-addr";
const NODE_ID_FLAG: &str = "--node-id";
/// The ports that Redpanda takes for an address without one.
const KAFKA_PORT: u16 = 9092;
const REGISTRY_PORT: u16 = 8081;

/// A flag of Redpanda's command, with its value if it has one.
struct Flag<'a> {
    name: &'a str,
    value: Option<&'a str>,
}

/// Returns a tip if these arguments are those of `redpanda start` or `rpk redpanda start`.
pub(super) fn tip(arguments: &[String]) -> Option<String> {
    // Redpanda's image splits its arguments, so its examples put a flag and its value into one.
    let words = Vec::from_iter(arguments.iter().flat_map(|argument| argument.split_whitespace()));
    let words = words.strip_prefix(&["rpk"]).unwrap_or(&words);
    let flags = parse_flags(words.strip_prefix(&["redpanda", "start"])?);

    let command = serve_command(&flags).join(" ");
    let left_out = left_out(&flags);
    let warning = match left_out.is_empty() {
        true => String::new(),
        false => format!(" That leaves out {}.", left_out.join(", ")),
    };
    Some(format!(
        "for `redpanda start`, use `{command}`.{warning} For clusters, security and health checks, \
         see \"Replacing Redpanda's image\" in docs/operations/install.md"
    ))
}

fn parse_flags<'a>(words: &[&'a str]) -> Vec<Flag<'a>> {
    let mut flags = Vec::new();
    let mut words = words.iter().copied().peekable();
    while let Some(word) = words.next() {
        if let Some((name, value)) = word.split_once('=').filter(|_| word.starts_with('-')) {
            flags.push(Flag { name, value: Some(value) });
        } else if word.starts_with('-') {
            flags.push(Flag { name: word, value: words.next_if(|next| !next.starts_with('-')) });
        }
    }
    flags
}

/// Returns the values of a flag that may be repeated, and may have a list.
fn values<'a>(flags: &[Flag<'a>], name: &str) -> Vec<&'a str> {
    let lists = flags.iter().filter(|flag| flag.name == name).filter_map(|flag| flag.value);
    lists.flat_map(|list| list.split(',')).collect()
}

fn serve_command(flags: &[Flag<'_>]) -> Vec<String> {
    let mut command = vec!["tidelog".to_owned(), "serve".to_owned()];
    let mut add = |flag: &str, value: &str| command.extend([flag.to_owned(), shell_word(value)]);
    for (theirs, ours) in LISTENER_FLAGS {
        let addresses = values(flags, theirs).into_iter().map(|each| with_port(each, KAFKA_PORT));
        let addresses = Vec::from_iter(addresses);
        if !addresses.is_empty() {
            add(ours, &addresses.join(","));
        }
    }
    let mut protocols = Vec::new();
    for address in values(flags, LISTENER_FLAGS[0].0) {
        if let Some((name, _)) = address.split_once("://") {
            protocols.push(format!("{}:PLAINTEXT", name.to_uppercase()));
        }
    }
    if !protocols.is_empty() {
        add("--set", &format!("listener.security.protocol.map={}", protocols.join(",")));
    }
    if let Some(address) = values(flags, REGISTRY_FLAG).first() {
        add("--registry", &with_port(without_name(address), REGISTRY_PORT));
    }
    if let Some(id) = values(flags, NODE_ID_FLAG).last() {
        add(NODE_ID_FLAG, id);
    }
    command
}

fn without_name(address: &str) -> &str {
    address.split_once("://").map_or(address, |(_, unnamed)| unnamed)
}

fn with_port(address: &str, default_port: u16) -> String {
    let has_port = without_name(address).contains(':') && !address.ends_with(']');
    if has_port { address.to_owned() } else { format!("{address}:{default_port}") }
}

/// Names what the command for `serve` lacks. Values may be secret, so it shows only keys.
fn left_out(flags: &[Flag<'_>]) -> Vec<String> {
    let mut names = Vec::new();
    for Flag { name, value } in flags {
        let is_translated = LISTENER_FLAGS.iter().any(|(theirs, _)| theirs == name)
            || [REGISTRY_FLAG, NODE_ID_FLAG].contains(name);
        let setting = value.filter(|_| *name == "--set").and_then(|value| value.split_once('='));
        let name = match setting {
            Some((key, _)) => format!("--set {}", shell_word(key)),
            None => shell_word(name),
        };
        if !is_translated && !names.contains(&name) {
            names.push(name);
        }
    }
    if values(flags, REGISTRY_FLAG).len() > 1 {
        names.push(format!("the further addresses of {REGISTRY_FLAG}"));
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the tip for the arguments between the semicolons, without its fixed parts.
    fn advice(line: &str) -> Option<String> {
        let tip = tip(&Vec::from_iter(line.split(';').map(str::to_owned)))?;
        let (_, advice) = tip.split_once("use ")?;
        advice.split_once(" For clusters").map(|(advice, _)| advice.to_owned())
    }

    #[test]
    fn addresses_are_translated_and_all_other_flags_are_named() {
        for (line, expected) in [
            ("redpanda;start", "`tidelog serve`."),
            ("rpk;redpanda;start;--node-id=0", "`tidelog serve --node-id 0`."),
            (
                "redpanda;start;--overprovisioned;--smp 1;--set;a=secret;--set;b=c;--check=false",
                "`tidelog serve`. That leaves out --overprovisioned, --smp, --set a, --set b, \
                 --check.",
            ),
            (
                "redpanda;start;--kafka-addr [::];--advertise-kafka-addr a;\
                 --schema-registry-addr b",
                "`tidelog serve --listen '[::]:9092' --advertise a:9092 --registry b:8081`.",
            ),
            (
                "redpanda start;--kafka-addr 0.0.0.0:9092;--advertise-kafka-addr;redpanda:9092",
                "`tidelog serve --listen 0.0.0.0:9092 --advertise redpanda:9092`.",
            ),
            (
                "redpanda;start;--kafka-addr=in://:1;--kafka-addr=out://:2",
                "`tidelog serve --listen 'in://:1,out://:2' \
                 --set 'listener.security.protocol.map=IN:PLAINTEXT,OUT:PLAINTEXT'`.",
            ),
            (
                "redpanda;start;--schema-registry-addr in://0.0.0.0:8081,out://0.0.0.0:18081",
                "`tidelog serve --registry 0.0.0.0:8081`. That leaves out the further addresses \
                 of --schema-registry-addr.",
            ),
        ] {
            assert_eq!(advice(line).as_deref(), Some(expected), "{line}");
        }
        assert_eq!(advice("redpanda;tune"), None);
    }
}
