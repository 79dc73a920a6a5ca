//! Plans the requests for configs and modes, and finds those that apply to a subject.
//!
//! A subject's own setting comes first, then its context's, then that of `:.__GLOBAL:`. The paths
//! without a subject are the default context's.

use serde_json::{Value, json};
use tidelog_records::{COMPATIBILITY_LEVELS, REGISTRY_MODES};
use tidelog_types::acl::AclOperation;

use super::{Planned, Planner, deletion::tombstones, no_subject, respond, respond_after};
use crate::{
    error::{ApiError, Code},
    record::{Key, Members, Record},
    request::SettingAction,
    subject::{self, GLOBAL_CONTEXT},
};

/// The stored name of the level. A PUT request and its response call it `compatibility`.
const LEVEL: &str = "compatibilityLevel";
/// If it is false, a new schema may have the validation errors that a stored one may have.
pub(super) const VALIDATE: &str = "validateNewSchemas";
/// The members of a config that are true or false. New rules are refused, so none is validated.
const FLAGS: [&str; 4] = ["normalize", VALIDATE, "validateRules", "validateFields"];
/// The members that may only be null or false, each with its feature.
const UNSUPPORTED: [(&str, &str); 8] = [
    ("defaultMetadata", "default metadata"),
    ("overrideMetadata", "override metadata"),
    ("defaultRuleSet", "a default rule set"),
    ("overrideRuleSet", "an override rule set"),
    ("compatibilityGroup", "compatibility groups"),
    ("compatibilityPolicy", "compatibility policies"),
    ("validateFields", "checks of reserved fields"),
    ("aliasForDeks", "field encryption"),
];

impl<'a> Planner<'a> {
    pub(super) fn on_setting(&self, key: &Key, action: &SettingAction) -> Planned {
        let (Key::Config(scope) | Key::Mode(scope)) = key else {
            unreachable!("{key:?} is no setting")
        };
        let is_config = matches!(key, Key::Config(_));
        match (action, subject::is_context(scope)) {
            (SettingAction::Get, true) => {}
            (SettingAction::Get, false) => self.require(AclOperation::Describe, scope)?,
            (_, true) => self.require_cluster("changing the config or the mode of a context")?,
            (_, false) => self.require(AclOperation::AlterConfigs, scope)?,
        }
        let is_stored = self.state.settings.contains_key(key);
        // The default context has its settings even without a record.
        let is_set = is_stored || scope.is_empty();
        let shown = self.shown(key, scope);
        match action {
            SettingAction::Get if is_set || self.query.is_on("defaultToGlobal") => respond(shown),
            SettingAction::Get => {
                let (code, what) =
                    if is_config { (Code::NoConfig, "config") } else { (Code::NoMode, "mode") };
                Err(code.because(format!("{scope} has no {what} of its own")).into())
            }
            SettingAction::Delete if !is_set => Err(no_subject(scope).into()),
            SettingAction::Delete => {
                if is_config {
                    self.check_changeable(scope)?;
                }
                let records = if is_stored { vec![(key.clone(), Value::Null)] } else { Vec::new() };
                respond_after(records, shown)
            }
            SettingAction::Put(sent) => {
                subject::check_name(scope)?;
                if !is_set {
                    self.check_memory(0)?;
                }
                if is_config { self.put_config(scope, sent) } else { self.put_mode(scope, sent) }
            }
        }
    }

    fn shown(&self, key: &Key, scope: &str) -> Value {
        if matches!(key, Key::Mode(_)) {
            return json!({ "mode": self.mode_of(scope) });
        }
        let mut shown = Members::from_iter([(LEVEL.to_owned(), COMPATIBILITY_LEVELS[0].into())]);
        // The scope's own config comes last, so that its members replace the inherited ones.
        for config in Vec::from_iter(self.layers(scope, Key::Config)).into_iter().rev() {
            for (member, value) in config {
                if member != "subject" && !value.is_null() {
                    shown.insert(member.clone(), value.clone());
                }
            }
        }
        shown.into()
    }

    fn put_config(&self, scope: &str, sent: &Members) -> Planned {
        self.check_changeable(scope)?;
        let mut config =
            self.state.settings.get(&Key::Config(scope.to_owned())).cloned().unwrap_or_default();
        for (member, value) in sent {
            set_member(&mut config, scope, member, value)?;
        }
        let record = setting(Key::Config, scope, config.clone().into());
        config.remove("subject");
        if let Some(level) = config.remove(LEVEL) {
            config.insert("compatibility".to_owned(), level);
        }
        respond_after(vec![record], config)
    }

    fn put_mode(&self, scope: &str, sent: &Members) -> Planned {
        let name = sent.get("mode").and_then(Value::as_str).unwrap_or_default();
        if name.eq_ignore_ascii_case("FORWARD") {
            return Err(Code::InvalidMode.unsupported("the mode FORWARD").into());
        }
        let mode = one_of(name, &REGISTRY_MODES).map_err(|why| Code::InvalidMode.because(why))?;
        let mut records = Vec::new();
        if mode == "IMPORT" {
            self.require_cluster("the mode IMPORT")?;
            if self.mode_of(scope) != mode && !self.query.is_on("force") {
                records = self.clear(scope)?;
            }
        }
        records.push(setting(Key::Mode, scope, json!({ "mode": mode })));
        respond_after(records, json!({ "mode": mode }))
    }

    /// Removes the soft-deleted versions before an import, as Confluent's registry does.
    fn clear(&self, scope: &str) -> Result<Vec<Record>, ApiError> {
        let versions = Vec::from_iter(self.state.within(scope));
        if let Some(live) = versions.iter().find(|version| !version.is_deleted) {
            let why = format!(
                "the mode IMPORT needs force=true, because {} has versions",
                live.key.subject
            );
            return Err(Code::NotPermitted.because(why));
        }
        self.check_unreferenced(&versions, true)?;
        Ok([tombstones(&versions), vec![setting(Key::ClearSubject, scope, json!({}))]].concat())
    }

    pub(super) fn check_changeable(&self, scope: &str) -> Result<(), ApiError> {
        let mode = self.mode_of(scope);
        if matches!(mode, "READWRITE" | "IMPORT") {
            return Ok(());
        }
        let name = if scope.is_empty() { "the registry" } else { scope };
        Err(Code::NotPermitted.because(format!("{name} is in {mode} mode; set READWRITE first")))
    }

    /// Returns the mode of the nearest layer, unless any layer has READONLY_OVERRIDE.
    pub(super) fn mode_of(&self, scope: &str) -> &'a str {
        let mut nearest = None;
        for layer in self.layers(scope, Key::Mode) {
            let Some(mode) = layer.get("mode").and_then(Value::as_str) else { continue };
            if mode == "READONLY_OVERRIDE" {
                return mode;
            }
            nearest.get_or_insert(mode);
        }
        nearest.unwrap_or(REGISTRY_MODES[0])
    }

    pub(super) fn level_of(&self, subject: &str) -> &'a str {
        self.configured(subject, LEVEL).and_then(Value::as_str).unwrap_or(COMPATIBILITY_LEVELS[0])
    }

    pub(super) fn normalizes(&self, subject: &str) -> bool {
        self.query.is_on("normalize") || self.configured(subject, "normalize") == Some(&true.into())
    }

    /// Returns the subject that this one stands for.
    pub(super) fn alias_of(&self, subject: &str) -> Option<String> {
        let alias = self.state.settings.get(&Key::Config(subject.to_owned()))?.get("alias")?;
        let alias = alias.as_str().filter(|alias| !alias.is_empty())?;
        Some(subject::qualify(subject::context_of(subject), alias))
    }

    pub(super) fn validates(&self, subject: &str) -> bool {
        self.configured(subject, VALIDATE) != Some(&false.into())
    }

    /// Fails if another registry has stored a member that this one can't apply.
    pub(super) fn check_config_is_supported(&self, subject: &str) -> Result<(), ApiError> {
        for (member, feature) in UNSUPPORTED {
            if self.configured(subject, member).is_some_and(|value| *value != false) {
                return Err(Code::InvalidSchema.unsupported(&format!(
                    "{feature}, but {member} is set for {subject}. To do without it, send \
                     {{\"{member}\":null}} to PUT /config, or to PUT /config/NAME for the subject \
                     or context that has it"
                )));
            }
        }
        Ok(())
    }

    fn configured(&self, subject: &str, member: &str) -> Option<&'a Value> {
        let mut values = self.layers(subject, Key::Config).filter_map(|config| config.get(member));
        values.find(|value| !value.is_null())
    }

    /// Returns the settings that apply to a scope, its own first.
    fn layers(
        &self,
        scope: &str,
        key: fn(String) -> Key,
    ) -> impl Iterator<Item = &'a Members> + use<'a> {
        let scopes = [
            scope.to_owned(),
            subject::qualify(subject::context_of(scope), ""),
            GLOBAL_CONTEXT.to_owned(),
        ];
        let settings = &self.state.settings;
        scopes.into_iter().filter_map(move |scope| settings.get(&key(scope)))
    }
}

/// Applies one member of a PUT request, or refuses it.
fn set_member(
    config: &mut Members,
    scope: &str,
    member: &str,
    value: &Value,
) -> Result<(), ApiError> {
    let invalid = |why: &str| Code::InvalidConfig.because(format!("the member {member:?}: {why}"));
    let unsupported = UNSUPPORTED.into_iter().find(|(name, _)| *name == member);
    let is_on = !value.is_null() && *value != false;
    if let Some((_, feature)) = unsupported
        && is_on
    {
        return Err(Code::InvalidConfig.unsupported(&format!("{feature} ({member})")));
    }
    match (member, value) {
        // Clients send back the level that they have read, and Confluent's registry ignores it.
        (LEVEL, _) | ("compatibility" | "normalize" | "alias", Value::Null) => {}
        (_, Value::Null) => drop(config.remove(member)),
        ("compatibility", Value::String(level)) => {
            let level = one_of(level, &COMPATIBILITY_LEVELS).map_err(|why| invalid(&why))?;
            config.insert(LEVEL.to_owned(), level.into());
        }
        ("alias", Value::String(alias)) if alias.is_empty() => drop(config.remove(member)),
        ("alias", _) if subject::is_context(scope) => {
            return Err(invalid("only a subject can have an alias"));
        }
        ("alias", Value::String(alias)) => {
            subject::check_name(alias)?;
            config.insert(member.to_owned(), value.clone());
        }
        ("compatibility" | "alias", _) => return Err(invalid("expected a string")),
        _ if FLAGS.contains(&member) => {
            let flag = value.as_bool().ok_or_else(|| invalid("expected true or false"))?;
            config.insert(member.to_owned(), flag.into());
        }
        _ if unsupported.is_some() => drop(config.remove(member)),
        _ => return Err(invalid("this registry doesn't know it; check its spelling")),
    }
    Ok(())
}

fn setting(key: fn(String) -> Key, scope: &str, mut value: Value) -> Record {
    if !scope.is_empty() {
        value["subject"] = scope.into();
    }
    (key(scope.to_owned()), value)
}

fn one_of(name: &str, known: &[&'static str]) -> Result<&'static str, String> {
    let found = known.iter().find(|known| known.eq_ignore_ascii_case(name));
    found.copied().ok_or_else(|| format!("{name:?} is not one of {}", known.join(", ")))
}
