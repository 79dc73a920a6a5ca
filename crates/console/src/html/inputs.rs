//! The inputs of forms, which show what the user has entered.

use maud::{Markup, html};

use crate::{page::PageError, visit::Fields};

/// Parses a field that has one `KEY=VALUE` on each line.
pub(crate) fn pairs(
    form: &Fields,
    name: &str,
    parse: impl Fn(&str) -> Result<(String, String), String>,
) -> Result<Vec<(String, String)>, PageError> {
    let lines = (1..).zip(form.get(name).lines()).filter(|(_, line)| !line.trim().is_empty());
    let invalid = |number, why| PageError::invalid(&format!("{name}, line {number}"), why);
    lines.map(|(number, line)| parse(line).map_err(|why| invalid(number, why))).collect()
}

pub(crate) fn hidden<'a>(fields: impl Iterator<Item = (&'a str, &'a str)>) -> Markup {
    html! { @for (name, value) in fields { input type="hidden" name=(name) value=(value); } }
}

pub(crate) fn input(fields: &Fields, name: &str, label: &str, hint: &str) -> Markup {
    let value = fields.get(name);
    html! {
        label { (label) input name=(name) value=(value) placeholder=(hint) spellcheck="false"; }
    }
}

pub(crate) fn select(fields: &Fields, name: &str, label: &str, options: &[&str]) -> Markup {
    html! {
        label {
            (label)
            select name=(name) {
                @for option in options { option selected[fields.get(name) == *option] { (option) } }
            }
        }
    }
}

pub(crate) fn text_area(fields: &Fields, name: &str, label: &str, hint: &str) -> Markup {
    html! {
        label {
            (label)
            // Browsers drop the first line break, which must not be the user's.
            textarea name=(name) rows="4" placeholder=(hint) spellcheck="false" {
                "\n" (fields.get(name))
            }
        }
    }
}

pub(crate) fn checkbox(fields: &Fields, name: &str, label: &str) -> Markup {
    let is_on = fields.is_on(name);
    html! { label.check { input type="checkbox" name=(name) value="1" checked[is_on]; (label) } }
}
