//! The value types of the authorizer's settings, and the check that they fit together.

use std::{collections::BTreeSet, fmt};

use tidelog_types::{
    Principal,
    setting_definition::{Kind, PropertyValue},
};

use super::NodeSettings;

/// The only value of `authorizer.class.name`.
pub const STANDARD_AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
/// The key that switches between enforcing and observing.
pub(crate) const AUTHORIZER_MODE: &str = "authorizer.mode";
/// The value of `authorizer.mode` with which no request is refused.
pub(crate) const OBSERVE: &str = "observe";

/// The error of a node whose settings omit the authorizer, although its cluster has ACLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster has ACLs, but authorizer.class.name is not set, so this node would allow every \
     request. Set it to {STANDARD_AUTHORIZER}, with the same super.users as on the other nodes. To \
     turn ACLs off, set it to the empty string"
)]
pub struct IgnoredAcls;

impl NodeSettings {
    /// Checks that a node may start in a cluster with this many ACLs.
    ///
    /// # Errors
    /// If there are ACLs, and the settings neither name the authorizer nor turn it off.
    pub fn check_authorizer(&self, acl_count: usize) -> Result<(), IgnoredAcls> {
        if acl_count > 0 && !self.is_explicit("authorizer.class.name") {
            return Err(IgnoredAcls);
        }
        Ok(())
    }

    /// Returns a key and a message if the operator expects ACLs that this node would not apply.
    #[must_use]
    pub fn authorizer_problem(&self) -> Option<(&'static str, String)> {
        let mode = &self.broker.authorizer_mode;
        (self.is_explicit(AUTHORIZER_MODE) && !self.broker.authorizer_class_name.is_set()).then(
            || {
                let advice = format!("set authorizer.class.name={STANDARD_AUTHORIZER}");
                (AUTHORIZER_MODE, format!("{AUTHORIZER_MODE}={mode} needs an authorizer: {advice}"))
            },
        )
    }
}

/// The value of `authorizer.class.name`: Kafka's standard authorizer, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthorizerClass {
    is_set: bool,
}

impl AuthorizerClass {
    pub(super) const KIND: Kind = Kind::Form(
        "org.apache.kafka.metadata.authorizer.StandardAuthorizer, which has the rules of the older \
         AclAuthorizer too; other Java classes cannot be loaded, and an empty value lets every \
         client do everything",
    );

    /// Returns whether requests are checked against ACLs.
    #[must_use]
    pub fn is_set(self) -> bool {
        self.is_set
    }
}

impl PropertyValue for AuthorizerClass {
    fn read(text: &str) -> Option<AuthorizerClass> {
        let is_set = text.trim() == STANDARD_AUTHORIZER;
        (is_set || text.trim().is_empty()).then_some(AuthorizerClass { is_set })
    }
}

impl fmt::Display for AuthorizerClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_set { STANDARD_AUTHORIZER } else { "" })
    }
}

/// Principals that are separated by semicolons, because a certificate's subject contains commas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrincipalList(pub BTreeSet<Principal>);

impl PrincipalList {
    pub(super) const KIND: Kind =
        Kind::Form("principals separated by semicolons, such as User:admin;User:CN=ops,O=Example");
}

impl PropertyValue for PrincipalList {
    fn read(text: &str) -> Option<PrincipalList> {
        let items = text.split(';').map(str::trim).filter(|item| !item.is_empty());
        items.map(Principal::parse).collect::<Option<_>>().map(PrincipalList)
    }
}

impl fmt::Display for PrincipalList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Principal::as_str).collect::<Vec<_>>().join(";"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::BrokerSettings;

    #[test]
    fn a_mode_needs_an_authorizer() {
        let mut settings = NodeSettings::default();
        assert_eq!(settings.authorizer_problem(), None);
        settings.set(AUTHORIZER_MODE, OBSERVE).unwrap();
        assert!(settings.authorizer_problem().unwrap().1.ends_with(STANDARD_AUTHORIZER));
        settings.set("authorizer.class.name", STANDARD_AUTHORIZER).unwrap();
        assert_eq!(settings.authorizer_problem(), None);
    }

    #[test]
    fn a_value_is_normalized_or_rejected_with_what_to_write() {
        for (key, text, expected) in [
            ("super.users", " User:b; ;User:CN=a,O=x;", Ok("User:CN=a,O=x;User:b")),
            ("super.users", "User:a;b", Err("such as User:admin;")),
            ("authorizer.class.name", "", Ok("")),
            ("authorizer.class.name", STANDARD_AUTHORIZER, Ok(STANDARD_AUTHORIZER)),
            ("authorizer.class.name", "org.example.Authorizer", Err(STANDARD_AUTHORIZER)),
        ] {
            let mut settings = BrokerSettings::default();
            match (settings.set(key, text), expected) {
                (Ok(()), Ok(value)) => assert_eq!(settings.get(key).unwrap(), value),
                (Err(error), Err(advice)) => assert!(error.to_string().contains(advice), "{error}"),
                (result, _) => panic!("{key}={text}: {result:?}"),
            }
        }
    }
}
