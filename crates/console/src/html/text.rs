//! Renders users' text so that every character is visible and none has an effect.

use maud::{Markup, html};
use tidelog_admin::{
    advice::{Advice, Part},
    text::is_control,
};
use tidelog_records::json::tokens;

use crate::visit::Visit;

/// The length at which a name is abbreviated. No topic has a longer one.
const NAME_BYTES_MAX: usize = 255;

/// Renders a name on one line, isolated from the direction of the text around it.
pub(crate) fn name(name: &str) -> Markup {
    let shown = &name[..name.floor_char_boundary(NAME_BYTES_MAX)];
    html! {
        bdi { (escape(shown, is_control)) }
        @if shown.len() < name.len() { "…" }
        @if name.trim_matches(' ').is_empty() { span.soft { "(blank)" } }
    }
}

/// Renders text whose line breaks and tabs are kept, and marks each occurrence of `search`.
pub(crate) fn block(text: &str, search: &str) -> Markup {
    marked([("", text)], text, search)
}

/// Renders JSON as [`block`] does, with a colour for each kind of token.
pub(crate) fn coloured_json(json: &str, search: &str) -> Markup {
    let mut tokens = tokens(json).peekable();
    let parts = std::iter::from_fn(|| {
        let token = tokens.next()?;
        let class = match token.as_bytes()[0] {
            b'"' if tokens.peek() == Some(&":") => "json-key",
            b'"' => "json-string",
            first if first == b'-' || first.is_ascii_alphanumeric() => "json-scalar",
            _ => "",
        };
        Some((class, token))
    });
    marked(parts, json, search)
}

/// Renders the parts of `text`, each with its class. An occurrence of `search` may span several.
fn marked<'a>(
    parts: impl IntoIterator<Item = (&'a str, &'a str)>,
    text: &str,
    search: &str,
) -> Markup {
    let is_hidden = |letter| is_control(letter) && !matches!(letter, '\n' | '\t');
    let found = text.match_indices(search).take_while(|_| !search.is_empty());
    let mut edges = found.flat_map(|(start, _)| [start, start + search.len()]).peekable();
    let (mut position, mut is_marked) = (0, false);
    let mut next_piece = |rest: &mut &'a str| {
        while edges.next_if_eq(&position).is_some() {
            is_marked = !is_marked;
        }
        let piece;
        (piece, *rest) =
            rest.split_at(edges.peek().map_or(rest.len(), |edge| rest.len().min(edge - position)));
        position += piece.len();
        (!piece.is_empty()).then_some((piece, is_marked))
    };
    let parts = parts.into_iter().map(|(class, mut rest)| {
        let pieces = html! {
            @while let Some((piece, is_marked)) = next_piece(&mut rest) {
                @let piece = escape(piece, is_hidden);
                @if is_marked { mark { (piece) } } @else { (piece) }
            }
        };
        html! { @if class.is_empty() { (pieces) } @else { span class=(class) { (pieces) } } }
    });
    html! { @for part in parts { (part) } }
}

/// Renders advice as sentences. Its commands get the flags with which they reach this cluster.
pub(crate) fn advice(visit: &Visit, advice: &Advice) -> Markup {
    let advice = advice.clone().with_flags(&visit.connection_flags());
    let parts = advice.parts();
    html! {
        @for (index, part) in parts.iter().enumerate() {
            @match part {
                Part::Text(text) if index == 0 => (with_code(&capitalise(text))),
                Part::Text(text) => (with_code(text)),
                Part::Command(command) => code { (command) },
            }
        }
        @match parts.last() {
            Some(Part::Text(text)) => (full_stop(text)),
            Some(Part::Command(_)) => ".",
            None => {},
        }
    }
}

/// Renders a message as a sentence. Plain words between backticks, such as settings, are code.
pub(crate) fn sentence(message: &str) -> Markup {
    with_code(&punctuate(message))
}

/// Renders a message that may have any name in it as a sentence.
pub(crate) fn literal_sentence(message: &str) -> Markup {
    block(&punctuate(message), "")
}

/// Renders a message as a sentence, in bold up to its details.
pub(crate) fn headline(message: &str) -> Markup {
    let text = punctuate(message);
    let (lead, details) = text.split_at(text.find(": ").map_or(text.len(), |colon| colon + 1));
    html! { strong { (block(lead, "")) } (block(details, "")) }
}

fn with_code(text: &str) -> Markup {
    let parts = Vec::from_iter(text.split('`'));
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || " -_.,:=/".contains(letter);
    // Any other backtick is part of a name that a client chose.
    if parts.len() % 2 == 0 || !parts.iter().skip(1).step_by(2).all(|it| it.chars().all(is_plain)) {
        return block(text, "");
    }
    html! {
        @for (index, part) in parts.into_iter().enumerate() {
            @if index % 2 == 1 { code { (part) } } @else { (block(part, "")) }
        }
    }
}

fn punctuate(message: &str) -> String {
    capitalise(message) + full_stop(message)
}

fn capitalise(message: &str) -> String {
    let mut text = message.to_owned();
    // A setting's key or an address keeps its case.
    let first_word = text.split(' ').next().unwrap_or_default().trim_end_matches([':', ',']);
    if !first_word.is_empty() && first_word.bytes().all(|byte| byte.is_ascii_lowercase()) {
        text[..1].make_ascii_uppercase();
    }
    text
}

fn full_stop(text: &str) -> &'static str {
    if text.ends_with(['.', '?']) { "" } else { "." }
}

fn escape(text: &str, is_hidden: fn(char) -> bool) -> Markup {
    html! {
        @for part in text.split_inclusive(is_hidden) {
            (part.trim_end_matches(is_hidden))
            @if let Some(hidden) = part.chars().next_back().filter(|last| is_hidden(*last)) {
                span.escape data-code=(u32::from(hidden)) { (hidden.escape_default()) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn markup_and_control_characters_become_visible_text() {
        let bracketed = |it: Markup| {
            let html = it.into_string().replace("<span class=\"escape\" data-code=\"", "[");
            html.replace("\">", " ").replace("</span>", "]")
        };
        assert_eq!(
            bracketed(name("<b>\n\u{202e}x")),
            r"<bdi>&lt;b&gt;[10 \n][8238 \u{202e}]x</bdi>"
        );
        assert_eq!(bracketed(block("a\r\n<b", "<")), "a[13 \\r]\n<mark>&lt;</mark>b");
        assert_eq!(bracketed(sentence("run `<a>`")), "Run `&lt;a&gt;`.");
        assert_eq!(bracketed(sentence("run `a -b`")), "Run <code>a -b</code>.");
        assert_eq!(bracketed(sentence("über")), "über.");
    }

    #[test]
    fn json_is_coloured_and_a_match_may_span_its_tokens() {
        let html = coloured_json(r#"{"<a>": 12}"#, r#">": 1"#).into_string();
        let expected = "{<span class=\"json-key\">&quot;&lt;a<mark>&gt;&quot;</mark></span>\
            <mark>:</mark><mark> </mark><span class=\"json-scalar\"><mark>1</mark>2</span>}";
        assert_eq!(html, expected);
    }
}
