//! Fuzzes the JAAS parsers. What one accepts must survive being written and parsed again.

use tidelog_security::sasl::jaas::{LoginModule, parse_file, parse_line};

/// Runs one input as a JAAS line and as a JAAS file.
pub fn run(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let in_file = parse_file(&text).into_iter().flatten().flat_map(|(_, modules)| modules);
    for module in in_file.chain(parse_line(&text)) {
        assert_eq!(parse_line(&write(&module)), Ok(module));
    }
}

fn write(module: &LoginModule) -> String {
    let options = module.options.iter();
    let options = options.map(|(key, value)| format!(" {}={}", quote(key), quote(value.expose())));
    format!("{} required{};", quote(&module.class), options.collect::<String>())
}

fn quote(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", escaped.replace('\n', "\\n").replace('\r', "\\r"))
}
