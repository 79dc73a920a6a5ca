//! Prints a `.proto` file in the layout that Confluent's registry stores and its clients send.

use std::fmt::{self, Write as _};

use super::tree::{
    Enum, EnumValue, Extensions, Field, FieldBlock, File, Import, Message, Method, MethodType,
    OptionValue, Options, Reserved, Service,
};

pub(super) fn file(file: &File) -> String {
    let mut text = String::new();
    if let Some(syntax) = &file.syntax {
        text += &format!("syntax = \"{syntax}\";\n");
    }
    if !file.package.is_empty() {
        text += &format!("package {};\n", file.package);
    }
    let mut imports = Vec::from_iter(&file.imports);
    imports.sort_by_key(|import| import.is_public);
    let sections = [
        imports.into_iter().map(import).collect(),
        option_statements(&file.top.options),
        types(&file.top),
        extends(&file.top),
        file.services.iter().map(service).collect(),
    ];
    for section in sections.iter().filter(|section| !section.is_empty()) {
        text.push('\n');
        text += section;
    }
    text
}

fn import(import: &Import) -> String {
    let modifier = if import.is_public { "public " } else { "" };
    format!("import {modifier}{};\n", quoted(import.path.as_bytes()))
}

fn types(parent: &Message) -> String {
    let messages =
        parent.messages.iter().map(|message| format!("message {} {}", message.name, body(message)));
    messages.chain(parent.enums.iter().map(enumeration)).collect()
}

fn body(message: &Message) -> String {
    let extensions = message.extensions.iter().map(|Extensions { ranges: numbers, options }| {
        format!("extensions {}{};\n", ranges(numbers), bracketed(options))
    });
    braces([
        reserved(&message.reserved),
        option_statements(&message.options),
        message.fields.iter().map(field).collect(),
        message.oneofs.iter().map(|oneof| field_block("oneof", oneof)).collect(),
        extensions.collect(),
        types(message),
        extends(message),
    ])
}

fn extends(parent: &Message) -> String {
    parent.extends.iter().map(|extend| field_block("extend", extend)).collect()
}

fn field_block(keyword: &str, block: &FieldBlock) -> String {
    let sections = [option_statements(&block.options), block.fields.iter().map(field).collect()];
    format!("{keyword} {} {}", block.name, braces(sections))
}

fn field(field: &Field) -> String {
    let Field { label, key_type, type_name, name, number, options, group } = field;
    let label = label.map_or_else(String::new, |label| format!("{label} "));
    let mut options = options.clone();
    // These two come last, and the others keep their order.
    options.sort_by_key(|(name, _)| match name.as_str() {
        "default" => 1,
        "json_name" => 2,
        _ => 0,
    });
    let rest = format!("{name} = {number}{}", bracketed(&options));
    match (key_type, group) {
        (_, Some(group)) => format!("{label}group {rest} {}", body(group)),
        (Some(key_type), _) => format!("{label}map<{key_type}, {type_name}> {rest};\n"),
        (None, None) => format!("{label}{type_name} {rest};\n"),
    }
}

fn enumeration(definition: &Enum) -> String {
    let mut statements = option_statements(&definition.options);
    for EnumValue { name, number, options } in &definition.values {
        statements += &format!("{name} = {number}{};\n", bracketed(options));
    }
    format!("enum {} {}", definition.name, braces([reserved(&definition.reserved), statements]))
}

fn service(service: &Service) -> String {
    let methods = service.methods.iter().map(method).collect();
    format!("service {} {}", service.name, braces([option_statements(&service.options), methods]))
}

fn method(method: &Method) -> String {
    let request = method_type(&method.request);
    let response = method_type(&method.response);
    let signature = format!("rpc {} ({request}) returns ({response})", method.name);
    if method.options.is_empty() {
        return format!("{signature};\n");
    }
    format!("{signature} {};\n", braces([option_statements(&method.options)]).trim_end())
}

fn method_type(MethodType { is_stream, name }: &MethodType) -> String {
    if *is_stream { format!("stream {name}") } else { name.clone() }
}

fn reserved(statements: &[Vec<Reserved>]) -> String {
    statements.iter().map(|statement| format!("reserved {};\n", ranges(statement))).collect()
}

fn ranges(ranges: &[Reserved]) -> String {
    let range = |range: &Reserved| match range {
        Reserved::Name(name) => quoted(name.as_bytes()),
        Reserved::Range(first, None) => format!("{first} to max"),
        Reserved::Range(first, Some(last)) if first == last => first.to_string(),
        Reserved::Range(first, Some(last)) => format!("{first} to {last}"),
    };
    Vec::from_iter(ranges.iter().map(range)).join(", ")
}

fn option_statements(options: &Options) -> String {
    options.iter().map(|(name, value)| format!("option {name} = {value};\n")).collect()
}

fn bracketed(options: &Options) -> String {
    let mut options = options.iter().map(|(name, value)| format!("{name} = {value}"));
    match options.len() {
        0 => String::new(),
        1 => format!(" [{}]", options.next().unwrap_or_default()),
        _ => format!(" [\n{}]", comma_lines(options)),
    }
}

/// Separates the sections with an empty line.
fn braces<const N: usize>(sections: [String; N]) -> String {
    let sections = sections.iter().filter(|section| !section.is_empty());
    format!(
        "{{{}}}\n",
        String::from_iter(sections.map(|section| format!("\n{}", indented(section))))
    )
}

fn comma_lines(items: impl Iterator<Item = String>) -> String {
    indented(&Vec::from_iter(items).join(",\n"))
}

/// Indents empty lines too.
fn indented(text: &str) -> String {
    text.lines().map(|line| format!("  {line}\n")).collect()
}

fn quoted(bytes: &[u8]) -> String {
    let mut text = String::from('"');
    let octal = |text: &mut String, byte: u8| _ = write!(text, "\\{byte:03o}");
    for chunk in bytes.utf8_chunks() {
        for letter in chunk.valid().chars() {
            match letter {
                '"' | '\\' | '\n' | '\r' | '\t' => text.extend(letter.escape_default()),
                ..' ' => octal(&mut text, letter as u8),
                _ => text.push(letter),
            }
        }
        chunk.invalid().iter().for_each(|byte| octal(&mut text, *byte));
    }
    text + "\""
}

/// It is valid in Protobuf's text format too.
impl fmt::Display for OptionValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OptionValue::Word(word) => f.write_str(word),
            OptionValue::Text(bytes) => f.write_str(&quoted(bytes)),
            OptionValue::Message(members) => {
                let members = members.iter().map(|(name, value)| format!("{name}: {value}"));
                write!(f, "{{\n{}}}", comma_lines(members))
            }
            OptionValue::List(items) => {
                write!(f, "[\n{}]", comma_lines(items.iter().map(ToString::to_string)))
            }
        }
    }
}
