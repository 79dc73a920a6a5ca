//! Forms that keep the user's input when a change is previewed or rejected.

use maud::{Markup, html};
use serde_json::Value;

use crate::{
    page::{PageError, PageResult, Refresh, View, error_box, redirect, show},
    visit::{Fields, Visit},
};

/// The field with which the user confirms a preview.
pub(crate) const CONFIRM: &str = "confirm";

/// What a submitted form has led to.
pub(crate) enum Submitted {
    /// Nothing has changed yet. The view gets this as its `preview`.
    Preview(Value),
    /// The change is made. This URL shows the result.
    Done(String),
}

/// The definition of a form.
pub(crate) struct Form {
    /// The names of all fields that a request may have.
    pub fields: &'static [&'static str],
    pub view: View,
}

/// Shows a form, or passes its fields to `submit` and shows the outcome.
pub(crate) async fn serve(
    visit: &Visit,
    title: &str,
    mut data: Value,
    Form { fields, view }: Form,
    submit: impl AsyncFnOnce(&Fields) -> Result<Submitted, PageError>,
) -> PageResult {
    if let Some(form) = &visit.form {
        if let Some((name, _)) = form.lasting().find(|(name, _)| !fields.contains(name)) {
            let why = format!(
                "the parameter named {name} is not a field of this form; its fields are {}. The \
                 request body must be URL-encoded",
                fields.join(", ")
            );
            return Err(PageError::invalid("form", why));
        }
        match submit(form).await {
            Ok(Submitted::Preview(preview)) => data["preview"] = preview,
            Ok(Submitted::Done(url)) => return redirect(visit, &url),
            Err(error) => {
                let advice = "Your change may still take effect, so check before you repeat it";
                return error.if_unavailable(advice).within(visit, title, data, view);
            }
        }
    }
    show(visit, title, Refresh::Never, &data, view)
}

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

/// Renders a form that posts to its own page, with the `error` in the page's data.
pub(crate) fn form(visit: &Visit, title: &str, data: &Value, content: Markup) -> Markup {
    html! {
        form.card.form method="post" action=(visit.path) {
            h2 { (title) }
            (error_box(&data["error"]))
            (content)
        }
    }
}

/// Renders a preview, with a button that submits the previewed fields again.
pub(crate) fn confirmation(visit: &Visit, button: &str, content: Markup) -> Markup {
    let content = html! {
        (hidden(visit.form.iter().flat_map(Fields::lasting)))
        (content)
        button.primary name=(CONFIRM) value="1" { (button) }
    };
    form(visit, "Preview: nothing has changed yet", &Value::Null, content)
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

/// Returns the fields that the user has submitted. A link can't fill in a form that changes data.
pub(crate) fn submitted(visit: &Visit) -> Fields {
    visit.form.clone().unwrap_or_default()
}
