//! Turns a page, a finished change or an error into a response, as HTML or as JSON.

use std::{fmt::Display, mem};

use axum::{
    http::{HeaderValue, StatusCode, header},
    response::{Html, IntoResponse as _, Redirect, Response},
};
use maud::{Markup, html};
use serde::Serialize;
use tidelog_admin::{
    advice::Advice,
    command_error::{Exit, Failure},
    text::format_json,
};

use crate::{
    html::{
        layout,
        text::{advice, headline, sentence},
    },
    visit::{Format, Visit},
};

pub(crate) type PageResult = Result<Response, PageError>;

/// Whether the browser keeps reloading a page's content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refresh {
    Live,
    Never,
}

/// Responds with the data, or with its view.
pub(crate) fn show<D: Serialize>(
    visit: &Visit,
    title: &str,
    refresh: Refresh,
    data: &D,
    view: fn(&Visit, &D) -> Markup,
) -> PageResult {
    Ok(match visit.query.format() {
        Format::Json => json_response(data),
        Format::Html | Format::Events => {
            Html(layout::document(Some(visit), title, refresh, view(visit, data))).into_response()
        }
    })
}

/// Sends the browser on after a change, so that reloading the page doesn't repeat it.
pub(crate) fn redirect(visit: &Visit, url: &str) -> PageResult {
    #[derive(Serialize)]
    struct Redirected<'a> {
        location: &'a str,
    }
    Ok(match visit.query.format() {
        Format::Json => json_response(&Redirected { location: url }),
        Format::Html | Format::Events => Redirect::to(url).into_response(),
    })
}

fn json_response(data: &impl Serialize) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], format_json(data)).into_response()
}

/// The reason why a page or a change has failed, and what the user should do.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct PageError {
    #[serde(skip)]
    pub status: StatusCode,
    message: String,
    tip: Advice,
    /// Whether the message is a node's, whose commands still lack their flags.
    #[serde(skip)]
    quotes_node: bool,
}

/// The data of one part of a page, or an error in its place, so that the others are still shown.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Section<T> {
    Shown(T),
    Failed { error: PageError },
}

impl<T> Section<T> {
    pub fn of(visit: &Visit, result: Result<T, impl Into<PageError>>) -> Section<T> {
        match result {
            Ok(data) => Section::Shown(data),
            Err(error) => Section::Failed { error: error.into().for_user(visit) },
        }
    }

    pub fn shown(&self) -> Option<&T> {
        match self {
            Section::Shown(data) => Some(data),
            Section::Failed { .. } => None,
        }
    }

    /// Renders the data with `view`, or else the error.
    pub fn render(&self, visit: &Visit, view: impl FnOnce(&T) -> Markup) -> Markup {
        match self {
            Section::Shown(data) => view(data),
            Section::Failed { error } => error_box(visit, error),
        }
    }
}

impl PageError {
    pub fn new(
        status: StatusCode,
        message: impl Into<String>,
        tip: impl Into<Advice>,
    ) -> PageError {
        PageError { status, message: message.into(), tip: tip.into(), quotes_node: false }
    }

    pub fn invalid(field: &str, why: impl Display) -> PageError {
        PageError::new(StatusCode::BAD_REQUEST, format!("{field}: {why}"), "")
    }

    pub fn busy(message: impl Into<String>) -> PageError {
        PageError::new(StatusCode::TOO_MANY_REQUESTS, message, "try again, or use another node")
    }

    pub fn wrong_method() -> PageError {
        let tip = "pages take GET, and forms take POST";
        PageError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "this page doesn't accept that HTTP method",
            tip,
        )
    }

    pub fn is_unavailable(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    /// Adds advice for the case that the cluster was not available.
    pub fn if_unavailable(mut self, advice: &str) -> PageError {
        if self.is_unavailable() {
            self.tip = self.tip.and(format!(". {advice}"));
        }
        self
    }

    /// Gives the suggested commands the flags with which they reach this cluster.
    pub fn for_user(mut self, visit: &Visit) -> PageError {
        let flags = visit.connection_flags();
        self.tip = self.tip.with_flags(&flags);
        if mem::take(&mut self.quotes_node) {
            self.message = Advice::of_node(&self.message).with_flags(&flags).to_string();
        }
        self
    }

    /// Responds with an error page to a request that was not admitted.
    pub fn reject(self, format: Format) -> Response {
        let content = problem(&self.message, sentence(&self.tip.to_string()), &self.tip);
        self.page(format, None, content)
    }

    /// Responds with an error page, which has `more` below the error.
    pub fn respond_with(self, visit: &Visit, more: Markup) -> Response {
        let error = self.for_user(visit);
        let content = html! { (error_box(visit, &error)) (more) };
        error.page(visit.query.format(), Some(visit), content)
    }

    fn page(self, format: Format, visit: Option<&Visit>, content: Markup) -> Response {
        let status = self.status;
        // A reload would replace the input of a form.
        let is_form = visit.is_some_and(|visit| visit.form.is_some());
        let (title, refresh) = match status {
            StatusCode::UNAUTHORIZED => ("Log in", Refresh::Never),
            StatusCode::FORBIDDEN => ("Not allowed", Refresh::Never),
            StatusCode::NOT_FOUND => ("Not found", Refresh::Never),
            StatusCode::SERVICE_UNAVAILABLE if is_form => ("Not available", Refresh::Never),
            StatusCode::SERVICE_UNAVAILABLE => ("Not available", Refresh::Live),
            _ => ("The request has failed", Refresh::Never),
        };
        let content = html! { h1 { (title) } (content) };
        let mut response = match format {
            Format::Json => json_response(&Section::<()>::Failed { error: self }),
            _ => Html(layout::document(visit, title, refresh, content)).into_response(),
        };
        *response.status_mut() = status;
        if status == StatusCode::UNAUTHORIZED {
            let challenge = HeaderValue::from_static("Basic realm=\"tidelog\", charset=\"UTF-8\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
        }
        response
    }
}

impl From<Failure> for PageError {
    fn from(failure: Failure) -> PageError {
        let Failure::Message { exit, message, tip, quotes_node } = failure else {
            return PageError::new(StatusCode::INTERNAL_SERVER_ERROR, "the query has failed", "");
        };
        let (status, default_tip) = match exit {
            Exit::Refused => (StatusCode::FORBIDDEN, ""),
            Exit::NotFound => (StatusCode::NOT_FOUND, ""),
            Exit::Failed | Exit::Usage => (StatusCode::BAD_REQUEST, ""),
            Exit::Unavailable | Exit::Retriable | Exit::Unhealthy | Exit::Interrupted => {
                (StatusCode::SERVICE_UNAVAILABLE, "the overview shows the cluster's problems")
            }
        };
        PageError { status, message, tip: tip.unwrap_or_else(|| default_tip.into()), quotes_node }
    }
}

pub(crate) fn error_box(visit: &Visit, error: &PageError) -> Markup {
    problem(&error.message, advice(visit, &error.tip), &error.tip)
}

fn problem(message: &str, shown_tip: Markup, tip: &Advice) -> Markup {
    html! {
        div.box.problem role="alert" {
            p { (headline(message)) }
            @if !tip.is_empty() { p { (shown_tip) } }
        }
    }
}
