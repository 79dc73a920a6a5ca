//! The one mechanism of every form that changes something.
//!
//! * What is applied is what the user saw. The page carries digests of its inputs and of what it
//!   promised; after an edit or a change in the cluster, the user gets a new preview.
//! * A form takes effect once. The page carries a token: a double click gets the first click's
//!   result, and a form that is sent again later needs a new confirmation.
//! * A refused form keeps its input.
//!
//! A script may leave out the digests and the token.

mod once;
mod seen;

use std::{hash::Hash, time::Instant};

use axum::{http::StatusCode, response::IntoResponse as _};
use maud::{Markup, html};
use serde::Serialize;

pub(crate) use self::once::Submissions;
use self::{
    once::{Attempt, Repetition},
    seen::{Seen, digest},
};
use crate::{
    html::inputs::hidden,
    page::{PageError, PageResult, Refresh, error_box, redirect, show},
    visit::{Fields, REPEATED, Visit},
};

/// The field with which the user confirms a preview.
const CONFIRM: &str = "confirm";
/// The field with the digests of what the user saw.
const SEEN: &str = "previewed";
/// The field that tells one rendering of a form from all others.
const TOKEN: &str = "once";

/// A form, with the facts that its page shows. Its fields are the page's JSON.
pub(crate) trait Form: Serialize {
    /// What the change would do. It is `()` unless [`Form::HAS_PREVIEW`].
    type Preview: Serialize;

    /// Whether the user confirms a preview before the change is applied.
    const HAS_PREVIEW: bool;
    const TITLE: &str;
    /// The label of the button that asks for a preview.
    const PREVIEW_BUTTON: &str = "Preview";
    /// The label of the button that applies the change.
    const BUTTON: &str;
    /// Whether the change destroys something.
    const IS_DANGEROUS: bool = false;
    /// The fields that describe the change.
    const INPUTS: &[&str];
    /// The fields that belong to a preview: values that it has fixed, and boxes that accept a risk.
    /// The form gets them only while the user confirms a preview of the same inputs.
    const PREVIEW_FIELDS: &[&str] = &[];

    /// Checks the fields and changes nothing. It runs again just before [`Form::apply`].
    async fn preview(&self, visit: &Visit, fields: &Fields) -> Result<Self::Preview, PageError>;

    /// Makes the change, and returns the URL that shows the result. It ends with the notice.
    async fn apply(
        &self,
        visit: &Visit,
        fields: &Fields,
        preview: &Self::Preview,
    ) -> Result<String, PageError>;

    /// Returns the facts of the page that must still hold when the change is applied.
    fn facts(&self) -> impl Hash {}

    /// Returns the part of a preview that must still hold when the change is applied.
    fn promise(_: &Self::Preview) -> impl Hash {}

    /// Returns whether a preview has nothing that the user must confirm.
    fn applies_at_once(_: &Self::Preview) -> bool {
        !Self::HAS_PREVIEW
    }

    /// Returns whether the preview gets a button. One that would change nothing gets none.
    fn can_apply(_: &Visit, _: &Self::Preview) -> bool {
        true
    }

    /// Renders what stands above the form.
    fn heading(&self, visit: &Visit) -> Markup;

    /// Renders the inputs, without a button. `fields` are empty until the user submits some.
    fn inputs(&self, visit: &Visit, fields: &Fields) -> Markup;

    /// Renders a preview with its [`Form::PREVIEW_FIELDS`], without a button.
    fn show_preview(&self, _: &Visit, _: &Self::Preview) -> Markup {
        Markup::default()
    }
}

/// A form's page.
#[derive(Serialize)]
#[serde(bound = "")]
struct FormPage<F: Form> {
    #[serde(flatten)]
    form: F,
    #[serde(skip_serializing_if = "Option::is_none")]
    preview: Option<F::Preview>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<PageError>,
    previewed: String,
}

/// What the mechanism does with a submitted form.
enum Step<P> {
    Apply(P),
    Show { preview: Option<P>, error: Option<PageError> },
}

/// Shows a form, or previews or applies what the user has submitted. `load` reads the page's facts;
/// it doesn't run for the second click on a form that was applied.
pub(crate) async fn serve<F: Form>(
    visit: &Visit,
    title: &str,
    load: impl AsyncFnOnce() -> Result<F, PageError>,
) -> PageResult {
    let Some(fields) = &visit.form else {
        return respond(visit, title, load().await?, None, None);
    };
    check_names::<F>(fields)?;
    let arrived = Instant::now();
    let submission = visit.limits.submissions.find(visit, fields.get(TOKEN));
    let mut attempt = submission.lock().await;
    let earlier = attempt.as_ref().map(|it| (it.compare(digest(fields), arrived), &it.result));
    if let Some((Repetition::DoubleClick, Ok(url))) = earlier {
        return redirect(visit, &format!("{url}{REPEATED}"));
    }
    let form = match load().await {
        Ok(form) => form,
        Err(error) => return Ok(error.respond_with(visit, try_again(visit, fields))),
    };
    let step = match earlier {
        Some((Repetition::DoubleClick, Err(error))) => {
            Step::Show { preview: None, error: Some(error.clone()) }
        }
        Some((Repetition::Resent, _)) => {
            refuse(&form, visit, fields, "this form was already sent").await
        }
        _ => next_step(&form, visit, fields).await,
    };
    let preview = match step {
        Step::Apply(preview) => preview,
        Step::Show { preview, error } => return respond(visit, title, form, preview, error),
    };
    let advice = "Your change may still take effect, so check before you repeat it";
    let applied = form.apply(visit, fields, &preview).await;
    let result = applied.map_err(|error| error.if_unavailable(advice));
    // A refusal has changed nothing, so the same request may try again.
    if result.as_ref().err().is_none_or(PageError::is_unavailable) {
        let ended = Instant::now();
        *attempt = Some(Attempt { fields: digest(fields), result: result.clone(), ended });
    }
    match result {
        Ok(url) => redirect(visit, &url),
        Err(error) => respond(visit, title, form, Some(preview), Some(error)),
    }
}

fn check_names<F: Form>(fields: &Fields) -> Result<(), PageError> {
    let confirm: &[&str] = if F::HAS_PREVIEW { &[CONFIRM] } else { &[] };
    let names = [F::INPUTS, F::PREVIEW_FIELDS, confirm].concat();
    let is_known = |name: &str| names.contains(&name) || [SEEN, TOKEN].contains(&name);
    match fields.lasting().find(|(name, _)| !is_known(name)) {
        None => Ok(()),
        Some((name, _)) => Err(PageError::invalid(
            "form",
            format!(
                "the parameter named {name} is not a field of this form; its fields are {}. The \
                 request body must be URL-encoded",
                names.join(", ")
            ),
        )),
    }
}

async fn next_step<F: Form>(form: &F, visit: &Visit, fields: &Fields) -> Step<F::Preview> {
    let failed = |error| Step::Show { preview: None, error: Some(error) };
    if F::HAS_PREVIEW && !fields.is_on(CONFIRM) {
        return match form.preview(visit, &fields.only(F::INPUTS)).await {
            Ok(preview) if F::applies_at_once(&preview) => Step::Apply(preview),
            Ok(preview) => Step::Show { preview: Some(preview), error: None },
            Err(error) => failed(error),
        };
    }
    let seen = Seen::parse(fields.get(SEEN));
    if seen.is_some_and(|seen| F::HAS_PREVIEW && seen.inputs != inputs_digest::<F>(fields)) {
        return refuse(form, visit, fields, "the form was edited after its preview").await;
    }
    let preview = match form.preview(visit, fields).await {
        Ok(preview) => preview,
        Err(error) => return failed(error),
    };
    if seen.is_some_and(|seen| seen.cluster != cluster_digest(form, Some(&preview))) {
        let why = "the cluster has changed since this page was shown";
        return refuse(form, visit, fields, why).await;
    }
    Step::Apply(preview)
}

/// Refuses the change, and computes a new preview from the inputs alone.
async fn refuse<F: Form>(form: &F, visit: &Visit, fields: &Fields, why: &str) -> Step<F::Preview> {
    let tip = "read what the form would do now, and confirm again";
    let error = PageError::new(StatusCode::CONFLICT, format!("nothing was changed: {why}"), tip);
    match form.preview(visit, &fields.only(F::INPUTS)).await {
        Ok(preview) => Step::Show { preview: Some(preview), error: Some(error) },
        Err(error) => Step::Show { preview: None, error: Some(error) },
    }
}

fn inputs_digest<F: Form>(fields: &Fields) -> u64 {
    digest(Vec::from_iter(F::INPUTS.iter().map(|name| fields.get(name))))
}

fn cluster_digest<F: Form>(form: &F, preview: Option<&F::Preview>) -> u64 {
    digest((form.facts(), preview.filter(|it| !F::applies_at_once(it)).map(F::promise)))
}

fn respond<F: Form>(
    visit: &Visit,
    title: &str,
    form: F,
    preview: Option<F::Preview>,
    error: Option<PageError>,
) -> PageResult {
    let preview = preview.filter(|preview| !F::applies_at_once(preview));
    let seen = Seen {
        inputs: inputs_digest::<F>(&visit.form.clone().unwrap_or_default()),
        cluster: cluster_digest(&form, preview.as_ref()),
    };
    let status = error.as_ref().map_or(StatusCode::OK, |error| error.status);
    let error = error.map(|error| error.for_user(visit));
    let page = FormPage { form, preview, error, previewed: seen.to_string() };
    Ok((status, show(visit, title, Refresh::Never, &page, view)?).into_response())
}

/// The inputs and the preview are one HTML form, so a confirmation carries any edit. Enter presses
/// the first button, which never confirms a preview.
fn view<F: Form>(visit: &Visit, page: &FormPage<F>) -> Markup {
    // A link can't fill in a form that changes data.
    let fields = visit.form.clone().unwrap_or_default();
    let style = if F::IS_DANGEROUS { "danger" } else { "primary" };
    let error = html! { @if let Some(error) = &page.error { (error_box(visit, error)) } };
    html! {
        (page.form.heading(visit))
        form.change method="post" action={ (visit.path) @if F::HAS_PREVIEW { "#preview" } } {
            (hidden([(TOKEN, &*once::new_token()), (SEEN, &*page.previewed)].into_iter()))
            section.card.form {
                h2 { (F::TITLE) }
                @if page.preview.is_none() { (error) }
                (page.form.inputs(visit, &fields))
                @if F::HAS_PREVIEW {
                    button.primary[page.preview.is_none()] { (F::PREVIEW_BUTTON) }
                } @else {
                    button class=(style) { (F::BUTTON) }
                }
            }
            @if let Some(preview) = &page.preview {
                section.card.form #preview {
                    h2 { "Preview: nothing has changed yet" }
                    (error)
                    (page.form.show_preview(visit, preview))
                    @if F::can_apply(visit, preview) {
                        button class=(style) name=(CONFIRM) value="1" { (F::BUTTON) }
                    }
                }
            }
        }
    }
}

/// Renders the input of a form whose page can't be shown, with a button that submits it again.
fn try_again(visit: &Visit, fields: &Fields) -> Markup {
    let entered = fields
        .lasting()
        .filter(|(name, value)| !value.is_empty() && ![CONFIRM, SEEN, TOKEN].contains(name));
    html! {
        form.card.form method="post" action=(visit.path) {
            h2 { "Your input" }
            @for (name, value) in entered {
                label { (name) textarea readonly rows="2" { "\n" (value) } }
            }
            (hidden(fields.lasting()))
            button { "Try again" }
        }
    }
}
