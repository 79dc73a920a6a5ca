//! Parses the text of proto2 and proto3.

use super::tree::{
    Enum, EnumValue, Extensions, Field, FieldBlock, File, Import, LABELS, Message, Method,
    MethodType, OptionValue, Options, Reserved, Service,
};
use crate::formats::{DEPTH_MAX, java_json::line_and_column};

type Parsed<T> = Result<T, String>;

struct Parser<'a> {
    text: &'a str,
    /// The start of the next token.
    position: usize,
    depth: usize,
}

pub(super) fn file(text: &str) -> Parsed<File> {
    let mut parser = Parser { text, position: 0, depth: 0 };
    parser.advance(if text.starts_with('\u{feff}') { 3 } else { 0 });
    let mut file = File::default();
    while !parser.peek().is_empty() {
        parser.statement(&mut file)?;
    }
    Ok(file)
}

impl<'a> Parser<'a> {
    fn statement(&mut self, file: &mut File) -> Parsed<()> {
        if self.peek() == "edition" {
            return Err(self.error("Protobuf editions are not supported; use proto2 or proto3"));
        } else if self.take("syntax") {
            self.expect("=")?;
            if !matches!(self.peek().trim_matches(['"', '\'']), "proto2" | "proto3") {
                return Err(self.expected("\"proto2\" or \"proto3\""));
            }
            file.syntax = Some(self.string()?);
        } else if self.take("package") {
            file.package = self.name()?;
        } else if self.take("import") {
            let is_public = !self.take("weak") && self.take("public");
            file.imports.push(Import { is_public, path: self.string()? });
        } else if self.take("service") {
            file.services.push(self.service()?);
            return Ok(());
        } else if self.definition(&mut file.top)? {
            return Ok(());
        } else if self.peek() != ";" {
            return Err(self.expected("message, enum, import or another statement"));
        }
        self.expect(";")
    }

    /// Parses a statement that both files and messages have, if one follows.
    fn definition(&mut self, parent: &mut Message) -> Parsed<bool> {
        if self.take("message") {
            let name = self.name()?;
            parent.messages.push(self.message(name)?);
        } else if self.take("enum") {
            parent.enums.push(self.enumeration()?);
        } else if self.take("extend") {
            parent.extends.push(self.field_block()?);
        } else {
            return self.option_statement(&mut parent.options);
        }
        Ok(true)
    }

    fn message(&mut self, name: String) -> Parsed<Message> {
        let mut message = Message { name, ..Message::default() };
        self.block(|parser| {
            if parser.take("oneof") {
                message.oneofs.push(parser.field_block()?);
            } else if parser.take("reserved") {
                message.reserved.push(parser.ranges()?);
                parser.expect(";")?;
            } else if parser.take("extensions") {
                let ranges = parser.ranges()?;
                let options = parser.bracketed_options()?;
                message.extensions.push(Extensions { ranges, options });
                parser.expect(";")?;
            } else if !parser.definition(&mut message)? {
                message.fields.push(parser.field()?);
            }
            Ok(())
        })?;
        Ok(message)
    }

    fn field_block(&mut self) -> Parsed<FieldBlock> {
        let mut block = FieldBlock { name: self.name()?, ..FieldBlock::default() };
        self.block(|parser| {
            if !parser.option_statement(&mut block.options)? {
                block.fields.push(parser.field()?);
            }
            Ok(())
        })?;
        Ok(block)
    }

    fn field(&mut self) -> Parsed<Field> {
        let label = LABELS.into_iter().find(|label| self.take(label));
        let mut field = Field { label, type_name: self.name()?, ..Field::default() };
        if field.type_name == "map" && self.take("<") {
            field.key_type = Some(self.name()?);
            self.expect(",")?;
            field.type_name = self.name()?;
            self.expect(">")?;
        }
        field.name = self.name()?;
        self.expect("=")?;
        field.number = self.integer()?;
        field.options = self.bracketed_options()?;
        if field.type_name == "group" && self.peek() == "{" {
            field.type_name.clone_from(&field.name);
            field.group = Some(self.message(field.name.clone())?);
            return Ok(field);
        }
        self.expect(";")?;
        Ok(field)
    }

    fn enumeration(&mut self) -> Parsed<Enum> {
        let mut parsed = Enum { name: self.name()?, ..Enum::default() };
        self.block(|parser| {
            if parser.option_statement(&mut parsed.options)? {
                return Ok(());
            } else if parser.take("reserved") {
                parsed.reserved.push(parser.ranges()?);
            } else {
                let name = parser.name()?;
                parser.expect("=")?;
                let number = parser.integer()?;
                let options = parser.bracketed_options()?;
                parsed.values.push(EnumValue { name, number, options });
            }
            parser.expect(";")
        })?;
        Ok(parsed)
    }

    fn service(&mut self) -> Parsed<Service> {
        let mut service = Service { name: self.name()?, ..Service::default() };
        self.block(|parser| {
            if !parser.option_statement(&mut service.options)? {
                service.methods.push(parser.method()?);
            }
            Ok(())
        })?;
        Ok(service)
    }

    fn method(&mut self) -> Parsed<Method> {
        self.expect("rpc")?;
        let name = self.name()?;
        let request = self.method_type()?;
        self.expect("returns")?;
        let response = self.method_type()?;
        let mut options = Options::new();
        if !self.take(";") {
            self.block(|parser| match parser.option_statement(&mut options)? {
                true => Ok(()),
                false => Err(parser.expected("an option")),
            })?;
        }
        Ok(Method { name, request, response, options })
    }

    fn method_type(&mut self) -> Parsed<MethodType> {
        self.expect("(")?;
        let is_stream = self.take("stream");
        let name = self.name()?;
        self.expect(")")?;
        Ok(MethodType { is_stream, name })
    }

    fn ranges(&mut self) -> Parsed<Vec<Reserved>> {
        self.separated(|parser| {
            if parser.is_string() {
                return parser.string().map(Reserved::Name);
            }
            let first = parser.integer()?;
            let last = match parser.take("to") {
                true if parser.take("max") => None,
                true => Some(parser.integer()?),
                false => Some(first),
            };
            Ok(Reserved::Range(first, last))
        })
    }

    fn bracketed_options(&mut self) -> Parsed<Options> {
        if !self.take("[") {
            return Ok(Options::new());
        }
        let options = self.separated(Parser::option)?;
        self.expect("]")?;
        Ok(options)
    }

    fn option_statement(&mut self, options: &mut Options) -> Parsed<bool> {
        if !self.take("option") {
            return Ok(false);
        }
        options.push(self.option()?);
        self.expect(";")?;
        Ok(true)
    }

    fn option(&mut self) -> Parsed<(String, OptionValue)> {
        let mut name = String::new();
        while name.is_empty() || self.peek().starts_with(['.', '(']) {
            name += &if self.take("(") { self.enclosed_name("(", ")")? } else { self.name()? };
        }
        self.expect("=")?;
        Ok((name, self.value()?))
    }

    fn enclosed_name(&mut self, open: &str, close: &str) -> Parsed<String> {
        let mut name = self.name()?;
        // The type of an `Any` is a URL.
        while self.take("/") {
            name = format!("{name}/{}", self.name()?);
        }
        self.expect(close)?;
        Ok(format!("{open}{name}{close}"))
    }

    fn value(&mut self) -> Parsed<OptionValue> {
        if self.is_string() {
            return self.bytes().map(OptionValue::Text);
        }
        match self.peek() {
            "{" => self.message_value(["{", "}"]),
            "<" => self.message_value(["<", ">"]),
            "[" => self.list_value(),
            _ => self.signed_word("a value").map(OptionValue::Word),
        }
    }

    fn message_value(&mut self, brackets: [&str; 2]) -> Parsed<OptionValue> {
        let mut members = Options::new();
        self.nested(brackets, &[",", ";"], |parser| {
            let name =
                if parser.take("[") { parser.enclosed_name("[", "]")? } else { parser.name()? };
            // The colon is optional.
            parser.take(":");
            members.push((name, parser.value()?));
            Ok(())
        })?;
        Ok(OptionValue::Message(members))
    }

    fn list_value(&mut self) -> Parsed<OptionValue> {
        let mut items = Vec::new();
        self.nested(["[", "]"], &[","], |parser| {
            items.push(parser.value()?);
            Ok(())
        })?;
        Ok(OptionValue::List(items))
    }

    fn block(&mut self, statement: impl FnMut(&mut Self) -> Parsed<()>) -> Parsed<()> {
        self.nested(["{", "}"], &[";"], statement)
    }

    fn nested(
        &mut self,
        [open, close]: [&str; 2],
        separators: &[&str],
        mut item: impl FnMut(&mut Self) -> Parsed<()>,
    ) -> Parsed<()> {
        if self.depth == DEPTH_MAX {
            return Err(self.error(&format!("it is nested deeper than {DEPTH_MAX} levels")));
        }
        self.expect(open)?;
        self.depth += 1;
        while !self.take(close) {
            if self.peek().is_empty() {
                return self.expect(close);
            } else if !separators.iter().any(|separator| self.take(separator)) {
                item(self)?;
            }
        }
        self.depth -= 1;
        Ok(())
    }

    fn separated<T>(&mut self, item: impl Fn(&mut Self) -> Parsed<T>) -> Parsed<Vec<T>> {
        let mut items = vec![item(self)?];
        while self.take(",") {
            items.push(item(self)?);
        }
        Ok(items)
    }

    fn integer(&mut self) -> Parsed<i32> {
        let start = self.position;
        let word = self.signed_word("a number")?;
        let (sign, digits) = word.split_at(usize::from(word.starts_with('-')));
        let (digits, radix) = match digits.as_bytes() {
            [b'0', b'x' | b'X', ..] => (&digits[2..], 16),
            [b'0', ..] => (digits, 8),
            _ => (digits, 10),
        };
        i32::from_str_radix(&format!("{sign}{digits}"), radix).map_err(|_| {
            // The message quotes the next token, which must be the number.
            self.position = start;
            self.expected("a number of 32 bits")
        })
    }

    fn signed_word(&mut self, what: &str) -> Parsed<String> {
        let sign = if !self.take("+") && self.take("-") { "-" } else { "" };
        self.word(what).map(|word| format!("{sign}{word}"))
    }

    fn name(&mut self) -> Parsed<String> {
        if self.peek().starts_with(|first: char| first.is_ascii_digit()) {
            return Err(self.expected("a name"));
        }
        let mut name = self.word("a name")?.to_owned();
        // A long name may continue on the next line.
        while (name.ends_with('.') || self.peek().starts_with('.'))
            && self.peek().starts_with(is_word)
        {
            name += self.word("a name")?;
        }
        Ok(name)
    }

    fn word(&mut self, what: &str) -> Parsed<&'a str> {
        let word = self.peek();
        if !word.starts_with(is_word) {
            return Err(self.expected(what));
        }
        self.advance(word.len());
        Ok(word)
    }

    fn string(&mut self) -> Parsed<String> {
        self.bytes().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
    }

    /// Joins adjacent strings.
    fn bytes(&mut self) -> Parsed<Vec<u8>> {
        if !self.is_string() {
            return Err(self.expected("a string in quotes"));
        }
        let mut bytes = Vec::new();
        while self.is_string() {
            let token = self.peek();
            bytes.extend(unescape(&token[1..token.len() - 1]));
            self.advance(token.len());
        }
        Ok(bytes)
    }

    fn is_string(&self) -> bool {
        self.peek().len() > 1 && self.peek().starts_with(['"', '\''])
    }

    fn expect(&mut self, token: &str) -> Parsed<()> {
        if self.take(token) { Ok(()) } else { Err(self.expected(token)) }
    }

    fn take(&mut self, token: &str) -> bool {
        let is_next = self.peek() == token;
        if is_next {
            self.advance(token.len());
        }
        is_next
    }

    /// Returns the next token: a word, a string or one character. It is empty at the end.
    fn peek(&self) -> &'a str {
        let rest = &self.text[self.position..];
        let Some(first) = rest.chars().next() else { return "" };
        let length = match first {
            '"' | '\'' => string_length(rest, first),
            _ if is_word(first) => word_length(rest),
            _ => first.len_utf8(),
        };
        &rest[..length]
    }

    /// Skips a token, and the white space and comments after it.
    fn advance(&mut self, bytes: usize) {
        let mut rest = self.text[self.position + bytes..].trim_ascii_start();
        while let Some(after) = after_comment(rest) {
            rest = after.trim_ascii_start();
        }
        self.position = self.text.len() - rest.len();
    }

    fn expected(&self, what: &str) -> String {
        match self.peek() {
            "" => self.error(&format!("expected {what}, but the text ends")),
            token => self.error(&format!("expected {what}, not {token}")),
        }
    }

    fn error(&self, why: &str) -> String {
        format!("{}: {why}", line_and_column(self.text, self.position))
    }
}

/// Measures the string with which a text begins. If it never ends, its quote is a token alone.
fn string_length(text: &str, quote: char) -> usize {
    let mut is_escaped = false;
    for (position, letter) in text.char_indices().skip(1) {
        if letter == quote && !is_escaped {
            return position + 1;
        }
        is_escaped = letter == '\\' && !is_escaped;
    }
    1
}

/// Measures the name or the number with which a text begins.
fn word_length(text: &str) -> usize {
    let is_number = text.starts_with(|first: char| first.is_ascii_digit() || first == '.');
    let mut follows_exponent = false;
    for (position, letter) in text.char_indices() {
        let is_exponent_sign = is_number && follows_exponent && matches!(letter, '-' | '+');
        if !is_word(letter) && !is_exponent_sign {
            return position;
        }
        follows_exponent = matches!(letter, 'e' | 'E');
    }
    text.len()
}

fn is_word(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || letter == '_' || letter == '.'
}

/// Returns what follows the comment with which a text begins, if it begins with one.
fn after_comment(text: &str) -> Option<&str> {
    if let Some(line) = text.strip_prefix("//") {
        return Some(line.split_once('\n').map_or("", |(_, after)| after));
    }
    let (_, after) = text.strip_prefix("/*")?.split_once("*/")?;
    Some(after)
}

/// Resolves the escapes of C. An unknown one stands for its character.
pub(super) fn unescape(text: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('\\') {
        bytes.extend(plain.as_bytes());
        rest = push_escape(escape, &mut bytes);
    }
    bytes.extend(rest.as_bytes());
    bytes
}

/// Resolves the escape after a backslash, and returns the text that follows it.
fn push_escape<'a>(escape: &'a str, bytes: &mut Vec<u8>) -> &'a str {
    let mut letters = escape.chars();
    let first = letters.next().unwrap_or('\\');
    let after_first = letters.as_str();
    let (code, rest) = match first {
        '0'..='7' => split_number(escape, 8, 3),
        'x' | 'X' => split_number(after_first, 16, 2),
        'u' => split_number(after_first, 16, 4),
        'U' => split_number(after_first, 16, 8),
        _ => (None, after_first),
    };
    let letter = match (first, code) {
        ('u' | 'U', Some(code)) => char::from_u32(code).unwrap_or(first),
        // An octal or hex escape is one byte, which need not be UTF-8.
        (_, Some(code)) => {
            bytes.push(code as u8);
            return rest;
        }
        ('a', None) => '\u{7}',
        ('b', None) => '\u{8}',
        ('t', None) => '\t',
        ('n', None) => '\n',
        ('v', None) => '\u{b}',
        ('f', None) => '\u{c}',
        ('r', None) => '\r',
        (_, None) => first,
    };
    bytes.extend(letter.to_string().bytes());
    rest
}

/// Returns the number with which a text begins, if any, and the rest.
fn split_number(text: &str, radix: u32, digits_max: usize) -> (Option<u32>, &str) {
    let count = text.chars().take(digits_max).take_while(|digit| digit.is_digit(radix)).count();
    let (digits, rest) = text.split_at(count);
    (u32::from_str_radix(digits, radix).ok(), rest)
}
