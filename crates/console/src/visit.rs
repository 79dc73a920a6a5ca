//! One HTTP request as the pages see it: its user, its URL and its form.

use std::{collections::BTreeMap, fmt::Display, str::FromStr, sync::Arc};

use axum::http::{StatusCode, Uri};
use tidelog_admin::{advice::ConnectionFlags, session::Session};
use tidelog_records::SchemaCodec;
use tokio::sync::Semaphore;

use crate::{User, form::Submissions, page::PageError, urls, user_slots::UserSlots};

/// The maximum number of fields that are read from a query or a form.
const FIELDS_MAX: usize = 64;
/// The query field that names the change which has led to a page.
pub(crate) const NOTICE: &str = "done";
/// Ends that field if the form was sent twice.
pub(crate) const REPEATED: &str = "-repeated";

/// An admitted request.
#[derive(Clone)]
pub(crate) struct Visit {
    /// The URL's path, still percent-encoded.
    pub path: String,
    pub query: Fields,
    /// The fields of a POST request.
    pub form: Option<Fields>,
    pub user: User,
    /// Whether the settings allow changes. The user's ACLs apply too.
    pub may_write: bool,
    /// Whether the settings allow this user to see records. The user's ACLs apply too.
    pub may_read_records: bool,
    pub limits: Arc<WorkLimits>,
    /// The decoder that all requests share, if the node has a schema registry.
    pub schemas: Option<Arc<SchemaCodec>>,
}

/// The permits and the submitted forms that all requests share.
pub(crate) struct WorkLimits {
    pub pages: Semaphore,
    pub scans: UserSlots,
    pub submissions: Submissions,
}

/// The representation that a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    Html,
    Json,
    /// Server-sent events with the progress of a tail or a search.
    Events,
}

/// The fields of a query or a form. An empty field counts as absent.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Fields(BTreeMap<String, String>);

impl Visit {
    pub async fn session(&self) -> Result<Session, PageError> {
        Ok(Session::open(self.user.server.clone(), Arc::clone(&self.user.relay) as _).await?)
    }

    /// Returns the flags with which a suggested command reaches this cluster. The console can't
    /// know the name of the user's file, so it uses the manual's.
    pub fn connection_flags(&self) -> ConnectionFlags {
        ConnectionFlags {
            servers: vec![self.user.server.clone()],
            command_config: self.user.needs_client_file.then(|| "client.properties".to_owned()),
        }
    }

    pub fn require_writable(&self) -> Result<(), PageError> {
        if self.may_write {
            return Ok(());
        }
        let tip = "use the `tidelog` commands, or start the node with `console.write=true`";
        Err(PageError::new(StatusCode::FORBIDDEN, "this console is read-only", tip))
    }

    /// Returns this page's URL with some fields of its query replaced.
    pub fn url_with(&self, changes: &[(&str, &str)]) -> String {
        let mut fields = BTreeMap::from_iter(self.query.lasting());
        fields.extend(changes.iter().copied());
        urls::with_query(&self.path, fields)
    }
}

impl Fields {
    pub fn parse(encoded: &[u8]) -> Fields {
        Fields(form_urlencoded::parse(encoded).into_owned().take(FIELDS_MAX).collect())
    }

    pub fn of_pairs(pairs: &[(&str, &str)]) -> Fields {
        Fields(pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    pub fn of_query(uri: &Uri) -> Fields {
        Fields::parse(uri.query().unwrap_or_default().as_bytes())
    }

    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns the fields with these names.
    pub fn only(&self, names: &[&str]) -> Fields {
        Fields::of_pairs(&Vec::from_iter(self.lasting().filter(|(name, _)| names.contains(name))))
    }

    /// Returns whether a switch is on.
    pub fn is_on(&self, name: &str) -> bool {
        ["1", "true"].contains(&self.get(name))
    }

    /// Returns the fields that links and forms pass on.
    pub fn lasting(&self) -> impl Iterator<Item = (&str, &str)> {
        let fields = self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        fields.filter(|(name, _)| !["format", NOTICE].contains(name))
    }

    /// Parses a field, unless it is blank.
    pub fn read<T>(
        &self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, String>,
    ) -> Result<Option<T>, PageError> {
        let text = Some(self.get(name).trim()).filter(|text| !text.is_empty());
        text.map(parse).transpose().map_err(|why| PageError::invalid(name, why))
    }

    /// Parses an integer of at least `min`, unless the field is blank.
    pub fn number<T: FromStr + PartialOrd + Display>(
        &self,
        name: &str,
        min: T,
    ) -> Result<Option<T>, PageError> {
        self.read(name, |text| {
            let number = text.parse().ok().filter(|number| *number >= min);
            number.ok_or_else(|| format!("expected a whole number of at least {min}, not {text}"))
        })
    }

    /// Parses the field `partition`. It is `None` for all partitions.
    pub fn partition(&self) -> Result<Option<i32>, PageError> {
        let partition = self.read("partition", |text| match text.parse() {
            Ok(number @ 0..) => Ok(Some(number)),
            _ if text.eq_ignore_ascii_case("all") => Ok(None),
            _ => Err(format!("expected a partition's number, or all, not {text}")),
        });
        partition.map(Option::flatten)
    }

    pub fn format(&self) -> Format {
        match self.get("format") {
            "json" => Format::Json,
            "events" => Format::Events,
            _ => Format::Html,
        }
    }
}
