//! The name of a user or a group, as ACLs have it.

use std::{
    fmt,
    sync::{Arc, LazyLock},
};

/// The file name of the operator socket in the data directory, and the name of its listener.
pub const OPERATOR_SOCKET: &str = "operator.sock";

/// The start of every group's principal.
pub const GROUP: &str = "Group:";
const USER: &str = "User:";
const ANONYMOUS: &str = "User:ANONYMOUS";
/// No login produces this principal, because its type is not `User`.
const OPERATOR: &str = "Operator:socket";

/// A principal in Kafka's form, `TYPE:NAME`. Clones share the text.
///
/// The name comes from a client, so it may contain any character.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Principal(Arc<str>);

impl Principal {
    /// Returns `User:NAME`.
    #[must_use]
    pub fn user(name: &str) -> Principal {
        Principal(format!("{USER}{name}").into())
    }

    /// Returns `Group:NAME`.
    #[must_use]
    pub fn group(name: &str) -> Principal {
        Principal(format!("{GROUP}{name}").into())
    }

    /// Returns the principal of clients that have not authenticated.
    #[must_use]
    pub fn anonymous() -> Principal {
        static SHARED: LazyLock<Principal> = LazyLock::new(|| Principal(ANONYMOUS.into()));
        SHARED.clone()
    }

    /// Returns the principal of the operator socket's clients, which is always a super user.
    #[must_use]
    pub fn operator() -> Principal {
        Principal(OPERATOR.into())
    }

    /// Parses `TYPE:NAME`. Returns `None` if the colon is missing.
    #[must_use]
    pub fn parse(text: &str) -> Option<Principal> {
        text.contains(':').then(|| Principal(text.into()))
    }

    /// Returns `TYPE:NAME`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the name without the type.
    #[must_use]
    pub fn name(&self) -> &str {
        self.0.split_once(':').expect("a principal must have the form TYPE:NAME").1
    }

    /// Returns whether this is a [`Principal::group`].
    #[must_use]
    pub fn is_group(&self) -> bool {
        self.0.starts_with(GROUP)
    }

    /// Returns whether this is [`Principal::anonymous`].
    #[must_use]
    pub fn is_anonymous(&self) -> bool {
        self.as_str() == ANONYMOUS
    }

    /// Returns whether this is [`Principal::operator`].
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.as_str() == OPERATOR
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
