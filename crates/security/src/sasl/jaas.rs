//! Parses JAAS configuration: the value of `sasl.jaas.config`, and Java's login configuration file.
//!
//! Both are tokenized as by Java's `StreamTokenizer`, so a password has the same characters here as
//! in Kafka. An error gives a position and never quotes the text, which may be a password.

use std::collections::BTreeMap;

use tidelog_types::Secret;

use super::Mechanism;

const CONTROL_FLAGS: [&str; 4] = ["required", "requisite", "sufficient", "optional"];

/// One entry of a JAAS configuration: `CLASS required KEY="VALUE" ...;`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoginModule {
    /// The name of the Java class.
    pub class: String,
    /// The options. If a key is repeated, the last value counts.
    pub options: BTreeMap<String, Secret>,
}

/// A syntax error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: expected {expected}{hint}")]
pub struct JaasError {
    line: usize,
    column: usize,
    expected: &'static str,
    hint: &'static str,
}

/// Parses the value of `sasl.jaas.config`, which has exactly one login module.
///
/// # Errors
/// Fails at the first syntax error.
pub fn parse_line(text: &str) -> Result<LoginModule, JaasError> {
    let mut parser = Parser::new(text, Syntax::Line);
    let module = parser.login_module()?;
    match parser.token {
        Token::End => Ok(module),
        _ => Err(parser.error("nothing after the `;` that ends the login module")),
    }
}

/// Parses a login configuration file into its sections, such as `KafkaServer`.
///
/// # Errors
/// Fails at the first syntax error, and at a repeated section name.
pub fn parse_file(text: &str) -> Result<BTreeMap<String, Vec<LoginModule>>, JaasError> {
    let mut parser = Parser::new(text, Syntax::File);
    let mut sections = BTreeMap::new();
    while parser.token != Token::End {
        if matches!(&parser.token, Token::Text(name) if sections.contains_key(name)) {
            return Err(parser.error("a unique section name"));
        }
        let name = parser.text("a section name, such as KafkaServer")?;
        parser.symbol('{', "`{` after the section name")?;
        let mut modules = Vec::new();
        while !parser.skip('}') {
            modules.push(parser.login_module()?);
        }
        parser.symbol(';', "`;` after the section's `}`")?;
        sections.insert(name, modules);
    }
    Ok(sections)
}

/// Returns the class of Kafka's login module for a mechanism.
pub(super) fn module_class(mechanism: Mechanism) -> &'static str {
    match mechanism {
        Mechanism::Scram(_) => "org.apache.kafka.common.security.scram.ScramLoginModule",
        Mechanism::Plain => "org.apache.kafka.common.security.plain.PlainLoginModule",
        Mechanism::OAuthBearer => {
            "org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule"
        }
    }
}

impl LoginModule {
    /// Rejects a class other than Kafka's own, and suggests the one for `mechanism`.
    pub(super) fn check_class(&self, mechanism: Mechanism) -> Result<(), String> {
        let class = self.class.as_str();
        if Mechanism::ALL.into_iter().any(|known| module_class(known) == class) {
            return Ok(());
        }
        let reason = match class.ends_with("Krb5LoginModule") {
            true => "Kerberos is not supported",
            false => "Tidelog can't load Java classes",
        };
        let supported = module_class(mechanism);
        Err(format!("the login module {class:?} is refused, because {reason}. Write {supported}"))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Line,
    /// In a file, `*` may also be part of a word.
    File,
}

#[derive(PartialEq, Eq)]
enum Token {
    /// A word, or a quoted string with its escapes resolved.
    Text(String),
    Symbol(char),
    End,
}

struct Parser<'a> {
    input: &'a str,
    syntax: Syntax,
    /// The next token, and its position in `input`.
    token: Token,
    token_position: usize,
    /// The input after `token`.
    rest: &'a str,
}

impl<'a> Parser<'a> {
    fn new(input: &'a str, syntax: Syntax) -> Parser<'a> {
        let mut parser =
            Parser { input, syntax, token: Token::End, token_position: 0, rest: input };
        parser.advance();
        parser
    }

    fn login_module(&mut self) -> Result<LoginModule, JaasError> {
        let class = self.text("the class name of a login module")?;
        match &self.token {
            Token::Text(flag) if CONTROL_FLAGS.contains(&flag.to_ascii_lowercase().as_str()) => {
                self.advance();
            }
            _ => return Err(self.error("`required` after the class name")),
        }
        let mut options = BTreeMap::new();
        while !self.skip(';') {
            let key = self.text("an option, or the `;` that ends the login module")?;
            self.symbol('=', "`=` after the option's name")?;
            options.insert(key, Secret::new(self.text("a value in double quotes")?));
        }
        Ok(LoginModule { class, options })
    }

    fn text(&mut self, expected: &'static str) -> Result<String, JaasError> {
        let Token::Text(text) = &mut self.token else { return Err(self.error(expected)) };
        let text = std::mem::take(text);
        if text.contains(char::REPLACEMENT_CHARACTER) {
            return Err(self.error("UTF-8; save the file in that encoding"));
        }
        self.advance();
        Ok(text)
    }

    fn symbol(&mut self, symbol: char, expected: &'static str) -> Result<(), JaasError> {
        if self.skip(symbol) { Ok(()) } else { Err(self.error(expected)) }
    }

    /// Consumes the next token if it is `symbol`.
    fn skip(&mut self, symbol: char) -> bool {
        let is_next = self.token == Token::Symbol(symbol);
        if is_next {
            self.advance();
        }
        is_next
    }

    fn error(&self, expected: &'static str) -> JaasError {
        let before = &self.input[..self.token_position];
        let column = before.chars().rev().take_while(|c| *c != '\n').count() + 1;
        // As in Java, this character joins two words.
        let line = self.input.lines().nth(before.matches('\n').count()).unwrap_or_default();
        let hint = if line.contains('\u{a0}') { "; this line has a no-break space" } else { "" };
        JaasError { hint, line: before.matches('\n').count() + 1, column, expected }
    }

    fn advance(&mut self) {
        let text = skip_blanks_and_comments(self.rest);
        self.token_position = self.input.len() - text.len();
        let starts_word = |c: char| {
            c.is_ascii_alphabetic()
                || matches!(c, '_' | '$' | '\u{a0}'..)
                || (c == '*' && self.syntax == Syntax::File)
        };
        (self.token, self.rest) = match text.chars().next() {
            None => (Token::End, text),
            Some(quote @ ('"' | '\'')) => {
                let (string, rest) = unquote(&text[1..], quote);
                (Token::Text(string), rest)
            }
            Some(first) if starts_word(first) => {
                let rest = text
                    .trim_start_matches(|c| starts_word(c) || matches!(c, '0'..='9' | '.' | '-'));
                (Token::Text(text[..text.len() - rest.len()].to_owned()), rest)
            }
            // This includes the start of a number, which Java accepts nowhere.
            Some(symbol) => (Token::Symbol(symbol), &text[symbol.len_utf8()..]),
        };
    }
}

fn skip_blanks_and_comments(mut text: &str) -> &str {
    loop {
        text = text.trim_start_matches(|c| c <= ' ');
        text = match text.strip_prefix("/*") {
            Some(comment) => comment.split_once("*/").map_or("", |(_, rest)| rest),
            // For Java, a single slash starts a comment too.
            None if text.starts_with('/') => text.trim_start_matches(|c| c != '\n' && c != '\r'),
            None => return text,
        };
    }
}

/// Reads a string after its opening quote, and returns it with the remaining text. As in Java, the
/// end of the line also ends the string.
fn unquote(text: &str, quote: char) -> (String, &str) {
    let (mut string, mut chars) = (String::new(), text.chars());
    while let Some(next) = chars.next().filter(|c| ![quote, '\n', '\r'].contains(c)) {
        if next != '\\' {
            string.push(next);
            continue;
        }
        let escape = chars.as_str();
        let digits_max = if escape.starts_with(['0', '1', '2', '3']) { 3 } else { 2 };
        let digits = escape.bytes().take(digits_max).take_while(|b| matches!(b, b'0'..=b'7'));
        let (octal, rest) = escape.split_at(digits.count());
        if let Ok(code) = u8::from_str_radix(octal, 8) {
            string.push(char::from(code));
            chars = rest.chars();
            continue;
        }
        string.extend(chars.next().map(|escaped| match escaped {
            'a' => '\x07',
            'b' => '\x08',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            other => other,
        }));
    }
    (string, chars.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_java_reads_them() {
        let cases = [
            (r#""a b;c=d""#, "a b;c=d"),
            (r#"'say "hi"'"#, "say \"hi\""),
            (r#""a\"b\\c\qd""#, "a\"b\\cqd"),
            (r#""\t\101\7x\477""#, "\tA\x07x'7"),
            (r#""http://host/*x*/""#, "http://host/*x*/"),
            ("bare_word-1.$é", "bare_word-1.$é"),
            ("/* a */ x // b\n", "x"),
            ("x/y\n", "x"),
            ("\"unterminated\n", "unterminated"),
            (r#""first" key="last""#, "last"),
            (r#""""#, ""),
        ];
        for (written, value) in cases {
            let module = parse_line(&format!("a.B REQUIRED key={written};")).unwrap();
            let options = BTreeMap::from([("key".to_owned(), Secret::new(value))]);
            assert_eq!(module, LoginModule { class: "a.B".to_owned(), options }, "{written}");
        }
    }

    #[test]
    fn a_syntax_error_gives_the_position_but_not_the_text() {
        let cases = [
            ("", "line 1, column 1: expected the class name of a login module"),
            ("B hunter2;", "line 1, column 3: expected `required` after the class name"),
            (
                "/* \u{fffd} */ B required p=\"\u{fffd}\";",
                "line 1, column 22: expected UTF-8; save the file in that encoding",
            ),
            (
                "B\u{a0}required p=x;",
                "line 1, column 12: expected `required` after the class name; this line has a \
                 no-break space",
            ),
            ("B required p=1234;", "line 1, column 14: expected a value in double quotes"),
            ("B required\n p=a b;", "line 2, column 7: expected `=` after the option's name"),
            (
                "B required p=\"hunter2;",
                "line 1, column 23: expected an option, or the `;` that ends the login module",
            ),
            (
                "B required; C required;",
                "line 1, column 13: expected nothing after the `;` that ends the login module",
            ),
        ];
        for (line, message) in cases {
            assert_eq!(parse_line(line).unwrap_err().to_string(), message);
        }
    }

    #[test]
    fn a_file_has_sections_with_several_modules() {
        let file = "// users\nKafkaServer {\n A required\n  p=*;\n B optional;\n};\nClient { };";
        let module = |class: &str, options| LoginModule { class: class.to_owned(), options };
        let options = BTreeMap::from([("p".to_owned(), Secret::new("*"))]);
        let server = vec![module("A", options), module("B", BTreeMap::new())];
        let sections = [("KafkaServer".to_owned(), server), ("Client".to_owned(), vec![])];
        assert_eq!(parse_file(file), Ok(sections.into()));
        for (file, column) in [("A { }", 6), ("A { }; A { };", 8), ("A { B required;", 16)] {
            assert_eq!(parse_file(file).unwrap_err().column, column, "{file}");
        }
    }
}
